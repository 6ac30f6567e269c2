//! Tells the root service's reconcile loop whether its input files have changed.
//!
//! Parsing the kubeconfig, the settings and the keys would be most of an idle service's CPU time.
//! So the loop only compares the metadata of these files. It also rereads everything after
//! [`MAX_AGE`], to notice changes elsewhere, such as in a kubeconfig's `exec` program.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{DEFAULT_CA, OPERATOR_FILE};
use crate::root::node::installers::SERVICE_ACCOUNT_KEYS;
use crate::root::node::state::{ApiAccess, Enrolment, File, read_settings};

/// Files are read again after this time even if their metadata is unchanged, because coarse
/// timestamps can hide an edit.
const MAX_AGE: Duration = Duration::from_secs(30);

/// File metadata, recorded before the files are read, to detect later changes.
pub(super) struct InputSnapshot {
    versions: Vec<(PathBuf, Option<Version>)>,
    taken: Instant,
}

#[derive(PartialEq)]
struct Version {
    inode: u64,
    mode: u32,
    owner: u32,
    /// The length and ctime. [`None`] for a directory, so that changes to unrelated files in it are
    /// ignored.
    content: Option<(u64, i64, i64)>,
}

impl InputSnapshot {
    /// Snapshots the files that a reconcile reads, and those that it writes and may have to repair.
    pub(super) fn of_reconcile() -> InputSnapshot {
        let mut files = vec![PathBuf::from(OPERATOR_FILE), DEFAULT_CA.into()];
        let own = [
            File::Enrolment,
            File::SealingKey,
            File::Accepted,
            File::Agent,
        ];
        files.extend(
            own.iter()
                .chain(&File::LEARNED)
                .map(|file| file.path().into()),
        );
        if let Ok(operator) = read_settings(OPERATOR_FILE) {
            let named = [operator.ca, operator.keyring, operator.probe_token_file];
            files.extend(named.into_iter().flatten().map(PathBuf::from));
        }
        files.extend(
            SERVICE_ACCOUNT_KEYS
                .iter()
                .map(PathBuf::from)
                .find(|path| path.exists()),
        );
        if let Ok(Some(ca_file)) = File::Joined.read() {
            files.push(OsString::from_vec(ca_file).into());
        }
        if let Ok(Some(node)) = Enrolment::read() {
            files.extend(node.choices.service_account_key);
            if let ApiAccess::Machine { kubeconfig } = node.access {
                files.push(kubeconfig);
            }
        }
        InputSnapshot::of(&files)
    }

    fn of(files: &[PathBuf]) -> InputSnapshot {
        // Include the parent directories: their permissions decide whether a file is accepted.
        let paths: BTreeSet<&Path> = files.iter().flat_map(|file| file.ancestors()).collect();
        let versions = paths.iter().map(|path| (path.into(), version(path)));
        InputSnapshot {
            versions: versions.collect(),
            taken: Instant::now(),
        }
    }

    pub(super) fn are_current(&self) -> bool {
        let mut versions = self.versions.iter();
        self.taken.elapsed() < MAX_AGE && versions.all(|(path, old)| version(path) == *old)
    }
}

fn version(path: &Path) -> Option<Version> {
    let found = path.metadata().ok()?;
    Some(Version {
        inode: found.ino(),
        mode: found.mode(),
        owner: found.uid(),
        content: (!found.is_dir()).then(|| (found.len(), found.ctime(), found.ctime_nsec())),
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test(crate = "lab::virtual_time")]
    async fn only_a_change_of_an_input_or_its_age_causes_a_new_read() {
        let dir = tempfile::tempdir().unwrap();
        let [file, other] = ["file", "other"].map(|name| dir.path().join(name));
        let outdates = |change: &dyn Fn() -> std::io::Result<()>| {
            let inputs = InputSnapshot::of(std::slice::from_ref(&file));
            change().unwrap();
            !inputs.are_current()
        };
        assert!(outdates(&|| fs::write(&file, "one")));
        assert!(outdates(&|| fs::write(&file, "three")));
        assert!(!outdates(&|| fs::write(&other, "other")));
        assert!(outdates(&|| fs::rename(&other, &file)));
        let open = || fs::set_permissions(dir.path(), Permissions::from_mode(0o777));
        assert!(outdates(&open));
        assert!(outdates(&|| fs::remove_file(&file)));

        let inputs = InputSnapshot::of(&[file]);
        tokio::time::advance(MAX_AGE).await;
        assert!(!inputs.are_current());
    }
}
