//! `prismesh man`: the manual pages. Options come from the code, and all other
//! sections from `docs/deploy/man`.

use std::fs;
use std::path::Path;

/// Roff source: the sections common to all man pages, followed by blocks of examples. Each block
/// starts with a `.\" for` line that lists the pages it belongs to.
const COMMANDS: &str = include_str!("../../docs/deploy/man/commands.roff");
const CONFIG: &str = include_str!("../../docs/deploy/man/config.roff");

pub(super) fn write(command: clap::Command, directory: &Path) -> anyhow::Result<()> {
    clap_mangen::generate_to(command, directory)?;
    let mut parts = COMMANDS.split(".\\\" for ");
    let shared = parts.next().unwrap_or_default();
    for (pages, examples) in parts.filter_map(|part| part.split_once('\n')) {
        for page in pages.split(' ') {
            let path = directory.join(page);
            // Turn off hyphenation and justification, so that file paths are not split.
            let options = fs::read_to_string(&path)?
                .replace(".SH NAME", ".nr HY 0\n.nh\n.ds AD l\n.ad l\n.SH NAME")
                .replace(".SH EXTRA", ".SH NOTES");
            fs::write(path, options + ".SH EXAMPLES\n" + examples + shared)?;
        }
    }
    Ok(fs::write(directory.join("prismesh-config.5"), CONFIG)?)
}
