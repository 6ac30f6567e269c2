//! Where installers keep their files. These paths are only defaults: `enable` has flags for other paths.

use std::io;
use std::path::Path;

use crate::world::real::exists;

const KUBELET_KUBECONFIGS: &[&str] = &[
    // kubeadm, and the installers that use it.
    "/etc/kubernetes/kubelet.conf",
    // kOps.
    "/var/lib/kubelet/kubeconfig",
    // A k0s controller that also runs kubelet has both files, and uses the first.
    "/run/k0s/kubelet-direct.conf",
    "/var/lib/k0s/kubelet.conf",
    "/var/lib/rancher/k3s/agent/kubelet.kubeconfig",
    "/var/lib/rancher/rke2/agent/kubelet.kubeconfig",
    "/var/snap/microk8s/current/credentials/kubelet.config",
];

pub(crate) const ADMIN_KUBECONFIGS: &[&str] = &[
    "/etc/kubernetes/admin.conf",
    // kOps.
    "/var/lib/kubectl/kubeconfig",
    "/var/lib/k0s/pki/admin.conf",
    "/etc/rancher/k3s/k3s.yaml",
    "/etc/rancher/rke2/rke2.yaml",
    "/var/snap/microk8s/current/credentials/client.config",
];

/// Where installers keep the cluster's CA. Used to detect that a node has left the cluster: both
/// its kubeconfig and its CA file are then gone. A missing kubeconfig is not enough: k0s, for
/// example, loses its kubeconfig in `/run` at each reboot.
pub(crate) const CA_FILES: &[&str] = &[
    "/etc/kubernetes/pki/ca.crt",
    // kOps.
    "/srv/kubernetes/ca.crt",
    "/var/lib/k0s/pki/ca.crt",
    "/var/snap/microk8s/current/certs/ca.crt",
];

/// The apiserver's `--service-account-signing-key-file`. All control-plane nodes of a cluster have
/// the same key, also with an external CA.
pub(crate) const SERVICE_ACCOUNT_KEYS: &[&str] = &[
    "/etc/kubernetes/pki/sa.key",
    // kOps.
    "/srv/kubernetes/kube-apiserver/service-account.key",
    "/var/lib/k0s/pki/sa.key",
    "/var/lib/rancher/k3s/server/tls/service.key",
    "/var/lib/rancher/rke2/server/tls/service.key",
    KEY_OF_ANY_NODE,
];
/// The workers of MicroK8s keep an unrelated key from their installation.
pub(crate) const KEY_OF_ANY_NODE: &str = "/var/snap/microk8s/current/certs/serviceaccount.key";

/// With k3s and RKE2, this file is beside kubelet's kubeconfig.
pub(crate) const RANCHER_KUBELET_CERTIFICATE: &str = "serving-kubelet.crt";

/// DNS suffixes that identify a hosted control plane. We cannot use the Kubernetes version for
/// that, because self-managed distributions also have versions with `-eks-` or `-gke`.
pub(crate) const HOSTED_DOMAINS: &[&str] = &[
    // EKS with IPv4 and with IPv6, and both in China.
    ".eks.amazonaws.com",
    ".api.aws",
    ".eks.amazonaws.com.cn",
    ".amazonwebservices.com.cn",
    // AKS, also in China and for the US government.
    ".azmk8s.io",
    ".cx.prod.service.azk8s.cn",
    ".cx.aks.containerservice.azure.us",
    ".gke.goog",
];

/// kubelet's kubeconfig at an installer's path; kubeadm's path if there is none yet.
pub(crate) fn kubelet_kubeconfig() -> io::Result<&'static Path> {
    Ok(first_existing(KUBELET_KUBECONFIGS)?.unwrap_or(Path::new(KUBELET_KUBECONFIGS[0])))
}

pub(crate) fn first_existing(paths: &[&'static str]) -> io::Result<Option<&'static Path>> {
    for &path in paths {
        if exists(path)? {
            return Ok(Some(Path::new(path)));
        }
    }
    Ok(None)
}
