//! The files that `enable` and `sync` write: the keyring, and a block in the configuration file.
//!
//! The rest of the configuration file belongs to the operator. It stays byte for byte, and its
//! settings replace those of the block.

use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::secret::Shared;
use crate::config::{Config, MAX_FILE_BYTES, OPERATOR_FILE, Setting, Settings, Sources};
use crate::gossip::crypto::Keyring;
use crate::world::real::{self, Place};

const DIRECTORY: &str = "/etc/prismesh";
pub(super) const CONFIG: &str = OPERATOR_FILE;
pub(super) const KEYRING: &str = "/etc/prismesh/keyring";
/// The cluster's CA on a node that has not joined. kubeadm refuses to join if its own file exists.
pub(super) const CA: &str = "/etc/prismesh/join-ca.crt";

const BEGIN: &str = "# BEGIN prismesh enable";
const ADVICE: &str = "# This block is rewritten. To change a setting, move it above the block.";
const END: &str = "# END prismesh enable";

#[derive(Clone, Debug, Default)]
pub(super) struct ConfigFile {
    /// The operator's text.
    own: String,
    /// [`None`] if the node is not enabled.
    pub(super) block: Option<Settings>,
}

impl ConfigFile {
    pub(super) fn read(path: &str) -> Result<ConfigFile> {
        let text = String::from_utf8(read(path)?.unwrap_or_default());
        ConfigFile::parse(&text.with_context(|| format!("{path} is not UTF-8"))?)
    }

    fn parse(text: &str) -> Result<ConfigFile> {
        let Some((before, rest)) = text.split_once(&format!("{BEGIN}\n")) else {
            // Helm writes an empty mapping in a style to which no line can be added.
            let own = if text.trim() == "{}" { "" } else { text }.to_owned();
            return Ok(ConfigFile { own, block: None });
        };
        let (block, after) = rest
            .split_once(END)
            .with_context(|| format!("{CONFIG} lacks the line `{END}`"))?;
        Ok(ConfigFile {
            own: [before, after.strip_prefix('\n').unwrap_or(after)].concat(),
            block: Some(layer(block)?),
        })
    }

    pub(super) fn own_settings(&self) -> Result<Settings> {
        layer(&self.own)
    }

    /// The value that the operator or the block gives a setting.
    pub(super) fn value(&self, setting: &str) -> Option<String> {
        layer(&self.text().ok()?).ok()?.values(setting).pop()
    }

    /// Sets a setting of the block, or without values removes it.
    pub(super) fn set(&mut self, setting: &str, values: impl IntoIterator<Item: ToString>) {
        let values = values.into_iter().map(|value| value.to_string());
        let block = self.block.get_or_insert_default();
        let values: Vec<String> = values.collect();
        let is_list = Setting::all()
            .iter()
            .any(|one| one.key == setting && one.is_list);
        let mut all = json!(block);
        all[setting] = if is_list {
            json!(values)
        } else {
            json!(values.first())
        };
        *block = serde_json::from_value(all).expect("the key of a setting");
    }

    /// Takes the cluster's name and the seeds from the Secret. `apiserver` is this node's.
    pub(super) fn follow(&mut self, shared: &Shared, apiserver: Option<SocketAddr>) -> Result<()> {
        let own = self.own_settings()?;
        let name = own.cluster.as_deref().unwrap_or(&shared.cluster);
        ensure!(
            name == shared.cluster,
            "{CONFIG} names the cluster {name}, and the Secret {}; remove the setting `cluster`",
            shared.cluster
        );
        ensure!(
            own.keyring.as_deref().is_none_or(|path| path == KEYRING),
            "{CONFIG} names another keyring than {KEYRING}; move the keyring there, and remove the setting"
        );
        self.set("cluster", [&shared.cluster]);
        self.set("keyring", [KEYRING]);
        // An agent whose only seed is its own address would report that it is isolated.
        let is_other = |seed: &&SocketAddr| apiserver.is_none_or(|own| own.ip() != seed.ip());
        self.set("seeds", shared.seeds.iter().filter(is_other));
        Ok(())
    }

    pub(super) fn text(&self) -> Result<String> {
        let Some(block) = &self.block else {
            return Ok(self.own.clone());
        };
        let (own, mut text) = (self.own_settings()?, self.own.clone());
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text += &format!("{BEGIN}\n{ADVICE}\n");
        for Setting {
            key: setting,
            is_list,
            ..
        } in Setting::all()
            .iter()
            .filter(|s| !own.to_map().contains_key(&s.key))
        {
            let values = block.values(setting);
            // JSON is YAML, and no value can end its own quotes.
            match (&values[..], is_list) {
                ([], _) => {}
                ([value], false) => text += &format!("{setting}: {}\n", json!(value)),
                _ => text += &format!("{setting}: {}\n", json!(values)),
            }
        }
        ensure!(!text.contains(END), "a setting contains `{END}`");
        Ok(text + END + "\n")
    }

    /// The configuration that an agent would make of this file.
    pub(super) async fn config(&self) -> Result<Config> {
        let mut sources = Sources {
            flags: layer(&self.text()?)?,
            ..Sources::default()
        };
        sources.refresh_hostname();
        let (settings, _) = sources.merge(&real::Files).await?;
        Ok(Config::parse(&settings, &sources)?)
    }
}

fn layer(text: &str) -> Result<Settings> {
    Ok(Settings::from_yaml(CONFIG.as_ref(), text.as_bytes())?)
}

/// Keeps other commands from changing the files, until the result is dropped.
pub(super) fn lock() -> Result<File> {
    let lock = || {
        // Only root can open this file. Any user could lock the directory itself.
        let place = Place::of(&Path::new(DIRECTORY).join(".lock"), None)?;
        let file = place.open(rustix::fs::OFlags::CREATE)?;
        file.lock().map(|()| file)
    };
    lock().with_context(|| format!("cannot lock {DIRECTORY}"))
}

/// [`None`] if the file does not exist.
pub(super) fn read(path: &str) -> Result<Option<Vec<u8>>> {
    match Place::of(path.as_ref(), None).and_then(|place| place.read(MAX_FILE_BYTES)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => Ok(Some(read.with_context(|| format!("cannot read {path}"))?.1)),
    }
}

/// The keyring on this node's disk, if there is a valid one.
pub(super) fn keyring() -> Result<Option<Keyring>> {
    Ok(read(KEYRING)?.and_then(|text| Keyring::parse(&text).ok()))
}

/// A file that does not have the content that it should have. [`None`] stands for no file.
pub(super) struct Change {
    pub(super) path: &'static str,
    old: Option<Vec<u8>>,
    pub(super) new: Option<Vec<u8>>,
}

impl Change {
    /// What must be written or removed for this configuration, in that order.
    pub(super) fn all(
        file: &ConfigFile,
        keyring: Option<&Keyring>,
        ca: Option<&[u8]>,
    ) -> Result<Vec<Change>> {
        let mut wanted = Vec::new();
        // Comments in a keyring do not count.
        if keyring != self::keyring()?.as_ref() {
            wanted.push((KEYRING, keyring.map(|keyring| keyring.to_text().into())));
        }
        wanted.push((CA, ca.map(<[u8]>::to_vec)));
        let text = Some(file.text()?).filter(|text| !text.is_empty());
        wanted.push((CONFIG, text.map(String::into_bytes)));
        // The configuration file never names a CA that is not there.
        wanted.sort_by_key(|(path, new)| *path == CA && new.is_none());
        let mut changes = Vec::new();
        for (path, new) in wanted {
            let old = read(path)?;
            changes.extend((old != new).then_some(Change { path, old, new }));
        }
        Ok(changes)
    }

    /// `group` is the agent's group, which may read a new keyring.
    pub(super) fn apply(&self, group: u32) -> Result<()> {
        write(self.path, self.new.as_deref(), group)
    }

    pub(super) fn undo(&self, group: u32) -> Result<()> {
        write(self.path, self.old.as_deref(), group)
    }
}

fn write(path: &str, content: Option<&[u8]>, group: u32) -> Result<()> {
    let write = || {
        let place = Place::of(path.as_ref(), None)?;
        let old = place.read(MAX_FILE_BYTES).ok().map(|(file, _)| file);
        match (content, old) {
            (None, None) => Ok(()),
            (None, Some(_)) => place.remove(),
            (Some(content), Some(old)) => place.write(content, Some(&old)).map(drop),
            (Some(content), None) => {
                let file = place.write(content, None)?;
                fchown(&file, None, (path == KEYRING).then_some(group))?;
                let mode = if path == KEYRING { 0o640 } else { 0o644 };
                file.set_permissions(Permissions::from_mode(mode))
            }
        }
    };
    write().with_context(|| format!("cannot write {path}"))
}

#[cfg(test)]
mod tests {
    use super::super::secret::SealingKey;
    use super::*;

    fn shared(cluster: &str) -> Shared {
        let key = SealingKey::derive(vec![b'a'; 40]).unwrap();
        let mut shared = Shared::new(Some(cluster), &Keyring::random(), &key).unwrap();
        shared.seeds.insert("10.0.0.1:7447".parse().unwrap());
        shared
    }

    #[tokio::test]
    async fn the_settings_of_the_operator_stay_and_win() {
        let (above, below) = ("# mine\nseeds: [cp:7447]\n", "admin: 0.0.0.0:7446\n");
        let mut file = ConfigFile::parse(above).unwrap();
        file.follow(&shared("prod"), None).unwrap();
        let text = file.text().unwrap();
        assert_eq!(ConfigFile::parse(&text).unwrap().text().unwrap(), text);

        let mut file = ConfigFile::parse(&(text + below)).unwrap();
        file.follow(&shared("prod"), None).unwrap();
        let config = file.config().await.unwrap();
        assert_eq!(config.cluster, "prod");
        assert_eq!(config.gossip.unwrap().seeds, ["cp:7447".parse().unwrap()]);
        assert!(config.admin.addr.ip().is_unspecified());
        file.block = None;
        assert_eq!(file.text().unwrap(), [above, below].concat());
    }

    #[tokio::test]
    async fn the_secret_cannot_add_a_setting() {
        for name in ["a\nredirect: 10.0.0.9:22", "a\"\nredirect: \"b:22", END] {
            let mut file = ConfigFile::default();
            file.follow(&shared(name), None).unwrap();
            let config = file.config().await.ok();
            assert_eq!(config.and_then(|config| config.redirect), None);
            let read = file.text().map(|text| ConfigFile::parse(&text).unwrap());
            assert!(read.ok().is_none_or(|read| read.own.is_empty()));
        }
    }

    #[test]
    fn a_node_of_another_cluster_is_not_taken_over() {
        for own in ["cluster: test\n", "keyring: /root/keyring\n"] {
            let mut file = ConfigFile::parse(own).unwrap();
            assert!(file.follow(&shared("prod"), None).is_err(), "{own}");
        }
    }
}
