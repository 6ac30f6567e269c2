//! Finds a pod's name for the log, without the API.
//!
//! containerd and CRI-O keep the arguments and the result of each call of a CNI plugin in a file, until the
//! pod is deleted (`cachedInfo` in containernetworking/cni's libcni/api.go).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::config::MAX_FILE_BYTES;
use crate::world::real::read_file;

pub(super) const DIRECTORY: &str = "/var/lib/cni/results";

#[derive(Deserialize)]
struct Call {
    #[serde(rename = "cniArgs")]
    arguments: Vec<(String, String)>,
    result: Attachment,
}

#[derive(Deserialize)]
struct Attachment {
    interfaces: Vec<Interface>,
}

#[derive(Deserialize)]
struct Interface {
    /// The path of the pod's network namespace.
    sandbox: Option<PathBuf>,
}

/// `NAMESPACE/NAME` of each pod that `directory` knows, by the name of its network namespace.
pub(super) fn read(directory: &Path) -> BTreeMap<String, String> {
    let files = directory.read_dir().into_iter().flatten().flatten();
    files.filter_map(|file| pod_in(&file.path())).collect()
}

fn pod_in(file: &Path) -> Option<(String, String)> {
    let call: Call = serde_json::from_slice(&read_file(file, MAX_FILE_BYTES).ok()?).ok()?;
    let arguments: BTreeMap<_, _> = call.arguments.into_iter().collect();
    let (namespace, name) = (
        arguments.get("K8S_POD_NAMESPACE")?,
        arguments.get("K8S_POD_NAME")?,
    );
    let mut interfaces = call.result.interfaces.into_iter();
    let network = interfaces.find_map(|interface| interface.sandbox)?;
    Some((
        network.file_name()?.to_str()?.to_owned(),
        format!("{namespace}/{name}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_calls_for_pods_give_names() {
        let directory = tempfile::tempdir().unwrap();
        let of_pod = r#"{"kind": "cniCacheV1", "cniArgs": [["K8S_POD_NAME", "dns-1"], ["K8S_POD_NAMESPACE", "kube-system"]],
            "result": {"interfaces": [{"name": "veth1"}, {"name": "eth0", "sandbox": "/var/run/netns/cni-7"}]}}"#;
        for (file, text) in [
            ("pod", of_pod),
            ("other", &of_pod.replace("K8S", "OWN")),
            ("cut", "{"),
        ] {
            std::fs::write(directory.path().join(file), text).unwrap();
        }
        assert_eq!(
            read(directory.path()),
            [("cni-7".into(), "kube-system/dns-1".into())].into()
        );
        assert!(read(&directory.path().join("absent")).is_empty());
    }
}
