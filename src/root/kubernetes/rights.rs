//! Asks the API whether a token may do more than probe.
//!
//! A probe token has no bindings of its own. But without RBAC, as in MicroK8s by default, every token is an
//! administrator's, and some clusters bind a role to all service accounts.

use std::fmt::Debug;
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, ResourceRule, SelfSubjectAccessReview, SelfSubjectRulesReview,
    SubjectRulesReviewStatus,
};
use kube::api::PostParams;
use kube::{Api, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::{Client, explain};
use super::kubeconfig::Kubeconfig;
use super::objects::NAMESPACE;
use crate::support::text::list;

/// What Kubernetes itself grants to all service accounts (plugin/pkg/auth/authorizer/rbac/bootstrappolicy).
const PUBLIC_RESOURCES: [&str; 4] = [
    "selfsubjectaccessreviews",
    "selfsubjectrulesreviews",
    "selfsubjectreviews",
    "clustertrustbundles",
];
/// The beginnings of the paths that show a control-plane node's logs, or an apiserver's memory.
const PRIVATE_PATHS: [&str; 4] = ["*", "/*", "/logs", "/debug"];
const NO_STATUS: &str = "the API names no rights";

/// One of the further rights that `token` has in the whole cluster or in `kube-system`, such as
/// `get, list on secrets`. [`None`] if it has none.
pub(crate) async fn excess(
    token: &str,
    kubeconfig: Kubeconfig,
    apiservers: &[SocketAddr],
) -> Result<Option<String>> {
    let client = Client::new(&kubeconfig.with_token(token), apiservers)?.kube;
    let mut review = SelfSubjectRulesReview::default();
    review.spec.namespace = Some(NAMESPACE.into());
    let rules = ask(&client, review).await?.status.context(NO_STATUS)?;
    if let found @ Some(_) = excess_in(&rules) {
        return Ok(found);
    } else if !rules.incomplete {
        return Ok(None);
    }

    // An authorization webhook cannot list rights, so ask for the one that would do most harm.
    let mut review = SelfSubjectAccessReview::default();
    review.spec.resource_attributes = Some(ResourceAttributes {
        namespace: Some(NAMESPACE.into()),
        resource: Some("secrets".into()),
        verb: Some("get".into()),
        ..ResourceAttributes::default()
    });
    let access = ask(&client, review).await?.status.context(NO_STATUS)?;
    Ok(access.allowed.then(|| "get on secrets".to_owned()))
}

async fn ask<K>(client: &kube::Client, review: K) -> Result<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
{
    let api = Api::all(client.clone());
    api.create(&PostParams::default(), &review)
        .await
        .map_err(explain)
}

fn excess_in(rules: &SubjectRulesReviewStatus) -> Option<String> {
    if let Some(rule) = rules.resource_rules.iter().find(|rule| !is_public(rule)) {
        let resources = rule.resources.iter().flatten();
        return Some(format!("{} on {}", list(&rule.verbs), list(resources)));
    }
    let urls = rules
        .non_resource_rules
        .iter()
        .flat_map(|rule| &rule.non_resource_urls);
    let is_private = |url: &&String| PRIVATE_PATHS.iter().any(|start| url.starts_with(start));
    urls.flatten()
        .find(is_private)
        .map(|url| format!("the path {url}"))
}

fn is_public(rule: &ResourceRule) -> bool {
    let mut resources = rule.resources.iter().flatten();
    // Add-ons such as KubeVirt let every account read some of their own resources.
    let is_custom = |group: &String| group.contains('.') && !group.ends_with(".k8s.io");
    let is_read = |verb: &String| ["get", "list", "watch"].contains(&verb.as_str());
    resources.all(|resource| PUBLIC_RESOURCES.contains(&resource.as_str()))
        || rule.api_groups.iter().flatten().all(is_custom) && rule.verbs.iter().all(is_read)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_kubernetes_and_add_ons_publish_is_no_excess() {
        #[rustfmt::skip]
        let table = [
            ("create", "authentication.k8s.io", "selfsubjectreviews", "/readyz", None),
            ("list", "instancetype.kubevirt.io", "virtualmachineclusterpreferences", "/apis/*", None),
            ("*", "*", "*", "*", Some("* on *")),
            ("get", "", "secrets", "/readyz", Some("get on secrets")),
            ("list", "apps", "deployments", "/readyz", Some("list on deployments")),
            ("get", "coordination.k8s.io", "leases", "/readyz", Some("get on leases")),
            ("patch", "cert-manager.io", "issuers", "/readyz", Some("patch on issuers")),
            ("create", "authentication.k8s.io", "selfsubjectreviews", "/logs/*", Some("the path /logs/*")),
        ];
        for (verb, group, resource, url, expected) in table {
            let rules = json!({
                "incomplete": false,
                "resourceRules": [{"verbs": [verb], "apiGroups": [group], "resources": [resource]}],
                "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": [url]}],
            });
            let found = excess_in(&serde_json::from_value(rules).unwrap());
            assert_eq!(found.as_deref(), expected);
        }
    }
}
