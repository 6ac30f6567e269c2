//! Loads the credentials of a kubeconfig's user, with the precedence that client-go gives them.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use kube::config::{AuthInfo, ExecAuthCluster};
use serde_json::json;

use super::identity::{Identity, identity};
use super::plugin::Plugin;
use crate::root::node::kubeconfig_file::{Cluster, Exec, Field, Invalid, User};

/// Go's decoder, which ignores unused bits at the end.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

pub(super) struct Credentials {
    pub(super) identity: Option<Identity>,
    pub(super) plugin: Option<Plugin>,
    /// All other credentials. It names no file, so `kube` reads none.
    pub(super) auth_info: AuthInfo,
}

/// Where the files are that a kubeconfig names.
pub(super) struct Source<'a> {
    /// That of the kubeconfig. Relative paths begin there.
    pub(super) directory: &'a Path,
    pub(super) read: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
}

impl Source<'_> {
    /// `cluster` and its `ca` are for an `exec` program that asks for them.
    pub(super) fn credentials(
        &self,
        user: &User,
        cluster: &Cluster,
        ca: Vec<u8>,
    ) -> Result<Credentials, Invalid> {
        let mut auth_info = AuthInfo {
            token: self.token(user)?.map(Into::into),
            impersonate: user.as_user.to_option(),
            impersonate_uid: user.as_uid.to_option(),
            impersonate_groups: user.as_groups.clone(),
            impersonate_user_extra: user.as_user_extra.clone().map(HashMap::from_iter),
            ..AuthInfo::default()
        };
        if let Some(name) = user.username.to_option() {
            auth_info.username = Some(name);
            auth_info.password = Some(user.password.get().unwrap_or_default().into());
        }
        if let Some(provider) = &user.auth_provider {
            let invalid = |_| {
                cluster
                    .server
                    .invalid("the user of this server has an invalid `auth-provider`")
            };
            auth_info.auth_provider =
                Some(serde_json::from_value(provider.clone()).map_err(invalid)?);
        }
        let identity = self.identity(user)?;
        let mut plugin = None;
        // client-go runs the program only for a user without other credentials.
        if identity.is_none() && auth_info.token.is_none() && auth_info.username.is_none() {
            plugin = user
                .exec
                .as_ref()
                .map(|exec| self.plugin(exec, cluster, ca));
        }
        Ok(Credentials {
            identity,
            plugin,
            auth_info,
        })
    }

    /// A readable file takes precedence (`NewBearerAuthWithRefreshRoundTripper` in client-go).
    fn token(&self, user: &User) -> Result<Option<String>, Invalid> {
        let (field, token) = match (self.file(&user.token_file), user.token.get()) {
            (Ok(Some(token)), _) if !token.trim_ascii().is_empty() => (&user.token_file, token),
            (_, Some(token)) => (&user.token, token.into()),
            (Ok(Some(_)), None) => return Err(user.token_file.invalid("the file is empty")),
            (unread, None) => return unread.map(|_| None),
        };
        match str::from_utf8(token.trim_ascii()) {
            Ok(token) if !token.contains(char::is_control) => Ok(Some(token.to_owned())),
            _ => Err(field.invalid("the token is not one line of text")),
        }
    }

    fn identity(&self, user: &User) -> Result<Option<Identity>, Invalid> {
        let certificates =
            self.embedded_or_file(&user.client_certificate_data, &user.client_certificate)?;
        let Some((chain_field, chain)) = certificates else {
            return Ok(None);
        };
        let Some((key_field, key)) =
            self.embedded_or_file(&user.client_key_data, &user.client_key)?
        else {
            return Err(chain_field.invalid("the client certificate has no client-key"));
        };
        identity((chain_field, &chain), (key_field, &key)).map(Some)
    }

    fn plugin(&self, exec: &Exec, cluster: &Cluster, ca: Vec<u8>) -> Plugin {
        let name = exec.command.to_option().unwrap_or_default();
        let command = match self.path(&exec.command) {
            Some(path) if name.contains('/') => path.display().to_string(),
            // A bare name is looked for in `PATH`.
            _ => name,
        };
        let mut extensions = cluster.extensions.iter().flatten();
        let extension =
            extensions.find(|named| named["name"] == "client.authentication.k8s.io/exec");
        let information = ExecAuthCluster {
            server: cluster.server.to_option(),
            insecure_skip_tls_verify: None,
            certificate_authority_data: Some(ca),
            proxy_url: cluster.proxy_url.to_option(),
            tls_server_name: cluster.tls_server_name.to_option(),
            config: extension.map(|named| named["extension"].clone()),
        };
        let is_wanted = exec.provide_cluster_info == Some(true);
        Plugin::new(command, exec.clone(), is_wanted.then(|| json!(information)))
    }

    /// The content of the field `data` or else of the `file`, beside the field that has given it.
    pub(super) fn embedded_or_file<'f>(
        &self,
        data: &'f Field,
        file: &'f Field,
    ) -> Result<Option<(&'f Field, Vec<u8>)>, Invalid> {
        let base64: String = data.get().unwrap_or_default().split_whitespace().collect();
        if base64.is_empty() {
            return Ok(self.file(file)?.map(|content| (file, content)));
        }
        let content = BASE64
            .decode(base64)
            .map_err(|_| data.invalid("the value is not base64"))?;
        Ok(Some((data, content)))
    }

    fn file(&self, field: &Field) -> Result<Option<Vec<u8>>, Invalid> {
        // The message leaves the path out, because a key may have been pasted in its place.
        let content = self.path(field).map(|path| (self.read)(&path)).transpose();
        content.map_err(|error| {
            field.invalid(format!(
                "the file that is named here cannot be read: {error}"
            ))
        })
    }

    pub(super) fn path(&self, field: &Field) -> Option<PathBuf> {
        Some(self.directory.join(field.get()?))
    }
}
