//! The build ID: the linker's hash of a program, which tells two builds of one version apart.

use std::fs::File;
use std::path::Path;
use std::sync::LazyLock;

use data_encoding::HEXLOWER;
use elf::ElfStream;
use elf::endian::AnyEndian;
use elf::note::Note;

/// That of the running program, even if its file has been replaced; [`None`] if it has none.
pub(crate) fn build_id() -> Option<&'static str> {
    static ID: LazyLock<Option<String>> = LazyLock::new(|| read(Path::new("/proc/self/exe")));
    ID.as_deref()
}

fn read(program: &Path) -> Option<String> {
    let mut elf = ElfStream::<AnyEndian, _>::open_stream(File::open(program).ok()?).ok()?;
    let section = *elf.section_header_by_name(".note.gnu.build-id").ok()??;
    match elf.section_data_as_notes(&section).ok()?.next()? {
        Note::GnuBuildId(id) => Some(HEXLOWER.encode(id.0)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_program_has_its_own_id() {
        let shell = read(Path::new("/bin/sh"));
        assert!(build_id().is_some_and(|own| Some(own) != shell.as_deref()));
        assert_eq!(read(Path::new("/proc/self/status")), None);
    }
}
