//! Reads /etc/hosts and /etc/resolv.conf. One thread at a time reads a file. If the read hangs, as
//! on a mount whose server is gone, look-ups continue with the content that was read last.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::time::timeout;

use super::conf::Conf;
use crate::support::mutex::Mutex;
use crate::world::DISK_TIMEOUT;
use crate::world::real::open_regular;

/// /etc/hosts may be a block list of many megabytes. The file is read line by line, and only the
/// names that were asked for are cached.
const MAX_HOSTS_BYTES: u64 = 256 << 20;
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_RESOLV_CONF_BYTES: u64 = 64 << 10;

/// Device, inode, length and the time of the last change.
type Version = (u64, u64, u64, (i64, i64));

/// A file, and what was parsed from it for each key.
pub(super) struct CachedFile<T> {
    path: PathBuf,
    cached: Mutex<BTreeMap<String, (Version, T)>>,
    /// Locked by the thread that reads the file. Holds the last problem, which is logged only once.
    reading: Arc<tokio::sync::Mutex<Option<String>>>,
}

impl<T: Clone + Send + 'static> CachedFile<T> {
    pub(super) fn new(path: PathBuf) -> Arc<CachedFile<T>> {
        Arc::new(CachedFile {
            path,
            cached: Mutex::default(),
            reading: Arc::default(),
        })
    }

    /// The result of `parse`, which runs only if the file has changed since the last call with this
    /// key. [`None`] if the file is missing or was never read.
    async fn get(
        self: &Arc<Self>,
        key: &str,
        parse: impl FnOnce(File) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let refresh = async {
            let mut last_problem = self.reading.clone().lock_owned().await;
            let (file, key) = (self.clone(), key.to_owned());
            #[expect(
                clippy::disallowed_methods,
                reason = "the real seam: blocking work belongs on a thread of its own"
            )]
            let thread = tokio::task::spawn_blocking(move || {
                let problem = file.read(key, parse).err().map(|error| error.to_string());
                if problem.is_some() && problem != *last_problem {
                    tracing::warn!(path = %file.path.display(), problem, "cannot read the file; the content that was read before stays in use");
                }
                *last_problem = problem;
            });
            thread.await
        };
        if timeout(DISK_TIMEOUT, refresh).await.is_err() {
            tracing::debug!(path = %self.path.display(), "reading the file takes too long");
        }
        self.cached.lock().get(key).map(|(_, value)| value.clone())
    }

    fn read(&self, key: String, parse: impl FnOnce(File) -> io::Result<T>) -> io::Result<()> {
        let file = match open_regular(&self.path, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.cached.lock().clear();
                return Ok(());
            }
            file => file?,
        };
        let metadata = file.metadata()?;
        let changed = (metadata.ctime(), metadata.ctime_nsec());
        let version = (metadata.dev(), metadata.ino(), metadata.len(), changed);
        let last = self.cached.lock().get(&key).map(|(last, _)| *last);
        if last != Some(version) {
            let value = parse(file)?;
            self.cached.lock().insert(key, (version, value));
        }
        Ok(())
    }
}

/// The addresses of a name in both families, in the order of the hosts file.
pub(super) async fn read_hosts(hosts: &Arc<CachedFile<Vec<IpAddr>>>, name: &str) -> Vec<IpAddr> {
    let wanted = name.trim_end_matches('.').to_owned();
    let found = hosts.get(name, move |file| {
        find_addresses(wanted.as_bytes(), BufReader::new(file))
    });
    found.await.unwrap_or_default()
}

/// The addresses of one name in a hosts file. Invalid lines are skipped.
fn find_addresses(name: &[u8], mut file: impl io::BufRead) -> io::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    let (mut line, mut read) = (Vec::new(), 0);
    while read < MAX_HOSTS_BYTES {
        line.clear();
        let length = file
            .by_ref()
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line)?;
        if length == 0 {
            return Ok(addresses);
        }
        read += length as u64;
        addresses.extend(address_for(name, &line).filter(|address| !addresses.contains(address)));
    }
    Err(io::Error::new(
        io::ErrorKind::FileTooLarge,
        format!("more than {MAX_HOSTS_BYTES} bytes"),
    ))
}

/// The address in a line of a hosts file, if the line has this name.
pub(crate) fn address_for(name: &[u8], line: &[u8]) -> Option<IpAddr> {
    let text = line.split(|byte| *byte == b'#').next()?;
    let mut words = text
        .split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty());
    let address = words.next()?;
    words.find(|word| {
        word.strip_suffix(b".")
            .unwrap_or(word)
            .eq_ignore_ascii_case(name)
    })?;
    std::str::from_utf8(address).ok()?.parse().ok()
}

/// The content of resolv.conf, or the defaults if the file is missing. `port` is the port of the
/// name servers.
pub(super) async fn read_conf(resolv_conf: &Arc<CachedFile<Arc<Conf>>>, port: u16) -> Arc<Conf> {
    let conf = resolv_conf.get("", move |file| {
        let mut text = Vec::new();
        file.take(MAX_RESOLV_CONF_BYTES).read_to_end(&mut text)?;
        Ok(Arc::new(Conf::parse(&text, own_domain().as_deref(), port)))
    });
    match conf.await {
        Some(conf) => conf,
        None => Arc::new(Conf::parse(b"", own_domain().as_deref(), port)),
    }
}

/// The domain in this machine's name.
fn own_domain() -> Option<String> {
    let name = hostname::get().ok()?.into_string().ok()?;
    name.split_once('.').map(|(_, domain)| domain.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(name: &str, text: &[u8]) -> Vec<String> {
        find_addresses(name.as_bytes(), text)
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn an_invalid_line_is_skipped_without_affecting_others() {
        let text =
            b"10.0.0.1 m\xfcnchen api\n10.0.0.x api\napi\n\xff\n10.0.0.2\tapi # \xfc\r\n  fd00::1  API. other\n# 10.0.0.3 api\n";
        assert_eq!(found("api", text), ["10.0.0.1", "10.0.0.2", "fd00::1"]);
        assert_eq!(found("other", text), ["fd00::1"]);
        assert_eq!(found("10.0.0.1", text), [""; 0]);
    }

    #[test]
    fn a_very_long_line_needs_no_memory_and_hides_no_other_line() {
        let endless = [vec![b'x'; 1 << 20], b"\n10.0.0.1 api\n".to_vec()].concat();
        assert_eq!(found("api", &endless), ["10.0.0.1"]);
    }

    #[tokio::test]
    async fn a_file_that_hangs_blocks_one_thread_and_leaves_the_cached_content() {
        let (release, hangs) = std::sync::mpsc::channel::<()>();
        let on_disk = tempfile::NamedTempFile::new().unwrap();
        let file = CachedFile::new(on_disk.path().to_owned());
        assert_eq!(file.get("", |_| Ok(1)).await, Some(1));
        std::fs::write(&on_disk, "changed").unwrap();
        let started = tokio::time::Instant::now();
        let hanging = file.get("", move |_| {
            let _ = hangs.recv();
            Ok(2)
        });
        assert_eq!(hanging.await, Some(1), "the cached content");
        assert_eq!(file.get("", |_| Ok(3)).await, Some(1), "no second thread");
        assert!(started.elapsed() < lab::time::allowed(3 * DISK_TIMEOUT));
        drop(release);
        assert_eq!(file.get("", |_| Ok(4)).await, Some(2), "the read has ended");
    }
}
