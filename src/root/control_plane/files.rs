//! Changes `server` in the kubeconfigs of kubelet, the scheduler and the controller manager, and
//! records the previous values in a journal file.
//!
//! Restoring whole files from a backup would undo kubeadm's certificate renewals. The journal is
//! written before the kubeconfigs, so an interrupted command can be repeated or reversed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use super::program::Program;
use crate::config::{Host, HostPort, MAX_FILE_BYTES};
use crate::root::node::client_file::ClientFile;
use crate::support::json_file::{self, Undecodable};
use crate::support::text::list;
use crate::world::real::{Place, Readers, exists, read_file};

pub(super) struct ControlPlaneFiles {
    /// Contains the kubeconfig files.
    pub(super) directory: PathBuf,
    pub(super) journal: PathBuf,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Journal {
    pointed: BTreeMap<Program, JournalEntry>,
    /// The programs that still need a restart to load their changed kubeconfig.
    to_restart: BTreeSet<Program>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct JournalEntry {
    earlier_server: String,
    /// The `server` URLs that prismesh has written to this kubeconfig. There are several if the
    /// cluster's endpoint has changed.
    endpoints: BTreeSet<String>,
    /// The file's embedded CA, which identifies the cluster.
    ca: Option<String>,
}

#[derive(Default)]
pub(super) struct EditPlan {
    changes: Vec<KubeconfigEdit>,
    /// The journal to write before the edits, so that an interrupted run can be resumed.
    journal: Journal,
    is_restore: bool,
}

struct KubeconfigEdit {
    program: Program,
    path: PathBuf,
    old: String,
    new: String,
}

impl EditPlan {
    pub(super) fn paths(&self) -> Vec<String> {
        let changes = self.changes.iter();
        changes
            .map(|change| change.path.display().to_string())
            .collect()
    }

    pub(super) fn programs(&self) -> &BTreeSet<Program> {
        &self.journal.to_restart
    }
}

impl ControlPlaneFiles {
    pub(super) fn are_of_control_plane(&self) -> Result<bool> {
        Ok(exists(self.directory.join(Program::Scheduler.file_name()))?)
    }

    pub(super) fn coverage(&self, covered: &[String]) -> Result<(), String> {
        let mut others: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for program in Program::ALL {
            let path = self.directory.join(program.file_name());
            let Some(server) = ClientFile::read(&path).ok().and_then(|file| file.address()) else {
                return Err(format!("no server can be read from {}", path.display()));
            };
            if !covered.contains(&server.to_string()) {
                others
                    .entry(server.to_string())
                    .or_default()
                    .push(program.name());
            }
        }
        if others.is_empty() {
            return Ok(());
        }
        Err(list(others.iter().map(|(server, names)| {
            format!(
                "{server} is not redirected, and is the server of {}",
                list(names)
            )
        })))
    }

    /// Plans the edits that point the kubeconfigs at `endpoint`, or that restore their original
    /// servers if `endpoint` is `None`.
    pub(super) fn plan(&self, endpoint: Option<&HostPort>) -> Result<EditPlan> {
        let mut plan = EditPlan {
            is_restore: endpoint.is_none(),
            ..EditPlan::default()
        };
        // Edit nothing on a worker. If it was a control-plane node before it rejoined, restoring
        // the original server would point kubelet at a local apiserver that no longer exists.
        if !self.are_of_control_plane()? {
            return Ok(plan);
        }
        let mut journal = self.read_journal()?;
        for program in Program::ALL {
            // If the endpoint is a DNS name, write it only into kubelet's kubeconfig. The scheduler
            // and the controller manager run in static pods with their own copy of `/etc/hosts`, so
            // they would miss the entry that prismesh adds during a DNS outage.
            let endpoint = endpoint
                .filter(|server| program == Program::Kubelet || matches!(server.host, Host::Ip(_)));
            let entry = journal.pointed.remove(&program);
            let path = self.directory.join(program.file_name());
            if endpoint.is_none() && (entry.is_none() || !exists(&path)?) {
                continue;
            }
            let file = ClientFile::read(&path)?;
            let (new, entry) =
                choose(&file, entry, endpoint).with_context(|| path.display().to_string())?;
            if new != file.server() || journal.to_restart.contains(&program) {
                plan.journal.to_restart.insert(program);
                plan.changes.push(KubeconfigEdit {
                    program,
                    path,
                    old: file.server().to_owned(),
                    new,
                });
            }
            plan.journal.pointed.insert(program, entry);
        }
        Ok(plan)
    }

    /// Edits the kubeconfigs, restarts their programs, and returns the changed paths. If an edit or
    /// a restart fails, rolls back the edits made so far. A plan that undoes
    /// `enable --control-plane` is never rolled back.
    pub(super) fn apply(
        &self,
        mut plan: EditPlan,
        mut restart: impl FnMut(Program) -> Result<()>,
    ) -> Result<Vec<String>> {
        if !plan.changes.is_empty() {
            self.write_journal(&plan.journal)?;
        }
        for (position, change) in plan.changes.iter().enumerate() {
            let Err(error) = change.set(&change.new, &mut restart) else {
                continue;
            };
            if !plan.is_restore {
                for change in &plan.changes[..=position] {
                    // Ignore a failed rollback: the journal stays, so the next command can finish
                    // it.
                    let _ = change.set(&change.old, &mut restart);
                }
            }
            return Err(error);
        }
        if !plan.is_restore {
            plan.journal.to_restart.clear();
            self.write_journal(&plan.journal)?;
        } else if exists(&self.journal)? {
            fs::remove_file(&self.journal)?;
        }
        Ok(plan.paths())
    }

    fn read_journal(&self) -> Result<Journal> {
        if !exists(&self.journal)? {
            return Ok(Journal::default());
        }
        let path = self.journal.display();
        let json = read_file(&self.journal, MAX_FILE_BYTES)
            .with_context(|| format!("cannot read {path}"))?;
        const BY_HAND: &str = "delete it, and restore `server` in kubeadm's files by hand";
        match json_file::decode(&json) {
            Ok(journal) => Ok(journal),
            Err(error @ Undecodable::Damaged) => bail!("{path} {error}; {BY_HAND}"),
            Err(error) => {
                bail!("{path} {error}; install the newer prismesh that wrote it, or {BY_HAND}")
            }
        }
    }

    fn write_journal(&self, journal: &Journal) -> Result<()> {
        let json = serde_json::to_vec_pretty(journal)?;
        Place::of(&self.journal, None)
            .and_then(|place| place.write(&json, Readers::Owner))
            .with_context(|| format!("cannot write {}", self.journal.display()))?;
        Ok(())
    }
}

/// Returns the `server` that a kubeconfig should have: `endpoint`, or the original server if
/// `endpoint` is `None`. Also returns the updated journal entry, which records how to undo the
/// edit.
fn choose(
    file: &ClientFile,
    entry: Option<JournalEntry>,
    endpoint: Option<&HostPort>,
) -> Result<(String, JournalEntry)> {
    let ca = file.cluster.certificate_authority_data.to_option();
    let mut entry = match entry {
        Some(entry) if entry.ca == ca && entry.endpoints.contains(file.server()) => entry,
        // prismesh did not write the kubeconfig's current `server`, so save that URL as the one to
        // restore later.
        _ => JournalEntry {
            earlier_server: file.server().to_owned(),
            endpoints: BTreeSet::new(),
            ca,
        },
    };
    let server = match endpoint {
        None => entry.earlier_server.clone(),
        Some(_) if file.address().as_ref() == endpoint => file.server().to_owned(),
        Some(endpoint) => {
            for (name, field) in [
                ("tls-server-name", &file.cluster.tls_server_name),
                ("proxy-url", &file.cluster.proxy_url),
            ] {
                ensure!(
                    field.get().is_none(),
                    "its {name} may not work with {endpoint}; remove that field"
                );
            }
            let server = format!("https://{endpoint}");
            entry.endpoints.insert(server.clone());
            server
        }
    };
    Ok((server, entry))
}

impl KubeconfigEdit {
    fn set(&self, server: &str, restart: &mut impl FnMut(Program) -> Result<()>) -> Result<()> {
        ClientFile::read(&self.path)?
            .set_server(server)
            .with_context(|| format!("cannot change {}", self.path.display()))?;
        restart(self.program).with_context(|| format!("cannot restart {}", self.program.name()))
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const OWN: &str = "10.0.0.11:6443";
    const ENDPOINT: &str = "10.0.0.10:6443";

    #[test]
    fn the_journal_of_a_release_keeps_all_its_values() {
        let journals: Vec<Journal> = lab::samples::round_trip("files/control-plane.json");
        let scheduler = &journals[0].pointed[&Program::Scheduler];
        assert_eq!(scheduler.earlier_server, "https://10.88.0.11:6443");
    }

    fn node() -> (TempDir, ControlPlaneFiles) {
        let directory = tempfile::tempdir().unwrap();
        let files = ControlPlaneFiles {
            directory: directory.path().into(),
            journal: directory.path().join("journal"),
        };
        for program in Program::ALL {
            write(&files, program, OWN, "ca");
        }
        (directory, files)
    }

    fn write(files: &ControlPlaneFiles, program: Program, server: &str, ca: &str) {
        let cluster = format!("server: 'https://{server}', certificate-authority-data: {ca}");
        let text = format!("clusters: [{{cluster: {{{cluster}}}}}]");
        fs::write(files.directory.join(program.file_name()), text).unwrap();
    }

    fn plan(files: &ControlPlaneFiles, endpoint: Option<&str>) -> EditPlan {
        let endpoint = endpoint.map(|endpoint| endpoint.parse().unwrap());
        files.plan(endpoint.as_ref()).unwrap()
    }

    /// Plans and applies the kubeconfig edits for `endpoint`, and returns the programs that would
    /// have been restarted.
    fn run(files: &ControlPlaneFiles, endpoint: Option<&str>) -> Vec<Program> {
        let mut restarted = Vec::new();
        let applied = files.apply(plan(files, endpoint), |program| {
            restarted.push(program);
            Ok(())
        });
        assert_eq!(applied.unwrap().len(), restarted.len());
        restarted
    }

    fn servers(files: &ControlPlaneFiles) -> [String; 3] {
        Program::ALL.map(|program| {
            let file = ClientFile::read(&files.directory.join(program.file_name()));
            file.unwrap().address().unwrap().to_string()
        })
    }

    #[test]
    fn only_what_was_undone_is_repeated() {
        let (_directory, files) = node();
        assert_eq!(run(&files, Some(ENDPOINT)), Program::ALL);
        assert_eq!(run(&files, Some(ENDPOINT)), []);
        write(&files, Program::Kubelet, OWN, "ca");
        assert_eq!(run(&files, Some(ENDPOINT)), [Program::Kubelet]);
        assert_eq!(servers(&files), [ENDPOINT; 3]);
    }

    #[test]
    fn only_kubelet_gets_a_name_and_the_first_servers_return() {
        let (_directory, files) = node();
        run(&files, Some(ENDPOINT));
        run(&files, Some("api.test:6443"));
        assert_eq!(servers(&files), [OWN, OWN, "api.test:6443"]);
        assert_eq!(run(&files, None), [Program::Kubelet]);
        assert_eq!(servers(&files), [OWN; 3]);
        assert!(!files.journal.exists());
    }

    #[test]
    fn an_edited_server_and_another_cluster_are_not_restored() {
        let (_directory, files) = node();
        run(&files, Some(ENDPOINT));
        write(&files, Program::Scheduler, "10.0.0.12:6443", "ca");
        write(&files, Program::Kubelet, ENDPOINT, "other");
        run(&files, None);
        assert_eq!(servers(&files), ["10.0.0.12:6443", OWN, ENDPOINT]);
    }

    #[test]
    fn a_node_that_has_joined_again_as_a_worker_is_not_restored() {
        let (directory, files) = node();
        run(&files, Some(ENDPOINT));
        for name in ["scheduler.conf", "controller-manager.conf"] {
            fs::remove_file(directory.path().join(name)).unwrap();
        }
        assert_eq!(run(&files, None), []);
    }

    #[test]
    fn a_failed_change_is_undone_and_a_failed_restore_is_completed() {
        let (_directory, files) = node();
        for endpoint in [Some(ENDPOINT), None] {
            let applied = files.apply(plan(&files, endpoint), |program| {
                ensure!(program != Program::Kubelet);
                Ok(())
            });
            assert!(applied.is_err());
            assert_eq!(servers(&files), [OWN; 3]);
            assert!(run(&files, endpoint).contains(&Program::Kubelet));
        }
    }

    #[test]
    fn programs_that_use_their_own_apiserver_are_not_covered() {
        let directory = tempfile::tempdir().unwrap();
        let files = ControlPlaneFiles {
            directory: directory.path().into(),
            journal: PathBuf::new(),
        };
        for (program, server) in Program::ALL.into_iter().zip(["lb", "own", "own"]) {
            let text = format!(
                "current-context: c\ncontexts: [{{name: c, context: {{cluster: k}}}}]\n\
                 clusters: [{{name: k, cluster: {{server: 'https://{server}:6443'}}}}]\n"
            );
            fs::write(files.directory.join(program.file_name()), text).unwrap();
        }
        assert_eq!(
            files.coverage(&["lb:6443".into()]).unwrap_err(),
            "own:6443 is not redirected, and is the server of kube-controller-manager, kubelet"
        );
        assert_eq!(
            files.coverage(&["lb:6443".into(), "own:6443".into()]),
            Ok(())
        );
    }
}
