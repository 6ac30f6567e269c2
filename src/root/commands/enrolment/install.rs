//! Installs the program, its units and its user on a machine without the package.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rustix::fs::{Access, access};

use super::units::{AGENT, ROOT_SERVICE, SOCKET, run, systemctl};
use crate::world::real::{Place, Readers, exists, read_file};

const UNITS: [(&str, &str); 3] = [
    (
        AGENT,
        include_str!("../../../../docs/deploy/systemd/prismesh.service"),
    ),
    (
        SOCKET,
        include_str!("../../../../docs/deploy/systemd/prismesh.socket"),
    ),
    (
        ROOT_SERVICE,
        include_str!("../../../../docs/deploy/systemd/prismesh-root.service"),
    ),
];
const UNIT_DIRECTORY: &str = "/etc/systemd/system";
const SYSUSERS: &str = include_str!("../../../../docs/deploy/systemd/sysusers.conf");
const SYSUSERS_FILE: &str = "/etc/sysusers.d/prismesh.conf";
const FOR_PODS: &str = include_str!("../../../../docs/deploy/systemd/pods.conf");
const FOR_PODS_FILE: &str = "/etc/systemd/system/prismesh-root.service.d/pods.conf";
/// The fallback UID range if the agent's preferred UID is taken. `enable` passes it to
/// `systemd-sysusers` as an argument, because a range in the sysusers.d file would also apply to
/// other programs' users.
const SYSUSERS_RANGE: &str = "r - 60747-60799";
/// The binary's path in the packaged unit files. `enable` replaces it with the actual path.
const PACKAGED_PROGRAM: &str = "/usr/bin/prismesh";
/// Room for a build with debug information.
const MAX_PROGRAM_BYTES: usize = 1 << 30;
/// Marks the files that `enable` may overwrite or remove. A file without it belongs to the
/// operator.
const HEADER: &str = "# Written by `prismesh enable`. If you change this file, delete this line.\n";

/// The pending file changes of an installation or removal.
pub(super) struct Installation(Vec<Change>);

/// A change to one file. [`None`] in `old` or `new` means that the file is absent.
struct Change {
    path: PathBuf,
    mode: u32,
    old: Option<Vec<u8>>,
    new: Option<Vec<u8>>,
}

impl Installation {
    pub(super) fn plan(has_pods: bool) -> Result<Installation> {
        let mut installation = Installation::plan_units()?;
        installation.plan_privileges_for_pods(has_pods)?;
        Ok(installation)
    }

    /// Plans to remove the unit files. The binary stays, because the operator may have installed
    /// it. The agent's user stays, because it owns the agent's state directory.
    pub(super) fn plan_removal() -> Result<Installation> {
        let mut installation = Installation::plan_removal_of_units()?;
        installation.plan_privileges_for_pods(false)?;
        Ok(installation)
    }

    fn plan_privileges_for_pods(&mut self, is_wanted: bool) -> Result<()> {
        let text = is_wanted.then(|| FOR_PODS.to_owned());
        self.add_text(FOR_PODS_FILE.into(), text)
    }

    fn plan_units() -> Result<Installation> {
        // If the package is installed, remove the units that an earlier `enable` wrote to /etc,
        // because they would override the package's units.
        for directory in ["/usr/lib/systemd/system", "/lib/systemd/system"] {
            if exists(Path::new(directory).join(ROOT_SERVICE))? {
                return Installation::plan_removal_of_units();
            }
        }
        // Flatcar has a read-only /usr, and /opt/bin in its PATH.
        let program = match access("/usr/local/bin", Access::WRITE_OK) {
            Ok(()) => "/usr/local/bin/prismesh",
            Err(_) => "/opt/bin/prismesh",
        };
        let mut installation = Installation(Vec::new());
        let own = fs::read("/proc/self/exe").context("cannot read this program")?;
        installation.add(program.into(), 0o755, Some(own))?;
        for (path, text) in text_files() {
            installation.add_text(path, Some(text.replace(PACKAGED_PROGRAM, program)))?;
        }
        Ok(installation)
    }

    fn plan_removal_of_units() -> Result<Installation> {
        let mut installation = Installation(Vec::new());
        for (path, _) in text_files() {
            installation.add_text(path, None)?;
        }
        Ok(installation)
    }

    /// Keeps a file that the operator has masked or replaced.
    fn add_text(&mut self, path: PathBuf, text: Option<String>) -> Result<()> {
        let is_masked = exists(&path)? && !fs::metadata(&path)?.is_file();
        if is_masked || read(&path)?.is_some_and(|old| !old.starts_with(HEADER.as_bytes())) {
            return Ok(());
        }
        self.add(
            path,
            0o644,
            text.map(|text| [HEADER, &text].concat().into()),
        )
    }

    fn add(&mut self, path: PathBuf, mode: u32, new: Option<Vec<u8>>) -> Result<()> {
        let old = read(&path)?;
        // Compare the mode too: a binary that was downloaded to this path may be executable only by
        // root.
        if old != new || old.is_some() && fs::metadata(&path)?.permissions().mode() & 0o777 != mode
        {
            self.0.push(Change {
                path,
                mode,
                old,
                new,
            });
        }
        Ok(())
    }

    pub(super) fn paths(&self) -> Vec<String> {
        self.0
            .iter()
            .map(|change| change.path.display().to_string())
            .collect()
    }

    pub(super) fn apply(&self) -> Result<()> {
        for change in &self.0 {
            change.write(change.new.as_deref())?;
        }
        if let Some(file) = read(SYSUSERS_FILE.as_ref())? {
            let file = String::from_utf8_lossy(&file);
            let mut arguments = vec!["--inline", SYSUSERS_RANGE];
            let lines = file.lines().map(str::trim);
            arguments.extend(lines.filter(|line| !line.is_empty() && !line.starts_with('#')));
            run("systemd-sysusers", &arguments)?;
        }
        self.reload()
    }

    pub(super) fn undo(&self) -> Result<()> {
        for change in &self.0 {
            change.write(change.old.as_deref())?;
        }
        self.reload()
    }

    fn reload(&self) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        systemctl(&["daemon-reload"])
    }
}

impl Change {
    fn write(&self, content: Option<&[u8]>) -> Result<()> {
        let path = &self.path;
        let Some(content) = content else {
            return match fs::remove_file(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed.with_context(|| format!("cannot remove {}", path.display())),
            };
        };
        // Set the mode of new directories explicitly: root's umask may deny access to the agent's
        // user.
        for directory in Vec::from_iter(path.ancestors().skip(1)).into_iter().rev() {
            if fs::create_dir(directory).is_ok() {
                fs::set_permissions(directory, Permissions::from_mode(0o755))?;
            }
        }
        let readers = Readers::Given {
            mode: self.mode,
            group: 0,
        };
        // A link may lead to a version that another tool manages.
        if path.is_symlink() {
            fs::remove_file(path)?;
        }
        Place::of(path, None)
            .and_then(|place| place.write(content, readers).map(drop))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// [`None`] only if the file does not exist, because a rollback would then remove it.
fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match read_file(path, MAX_PROGRAM_BYTES) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read
            .map(Some)
            .with_context(|| format!("cannot read {}", path.display())),
    }
}

fn text_files() -> impl Iterator<Item = (PathBuf, &'static str)> {
    let units = UNITS.map(|(name, text)| (Path::new(UNIT_DIRECTORY).join(name), text));
    units.into_iter().chain([(SYSUSERS_FILE.into(), SYSUSERS)])
}
