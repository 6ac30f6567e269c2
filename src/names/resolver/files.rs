//! Caches of /etc/hosts and /etc/resolv.conf. One thread at a time reads a file. If the read hangs,
//! as on a mount whose server is gone, look-ups continue after [`READ_TIMEOUT`] with the content
//! that was read last.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::conf::Conf;
use crate::support::mutex::Mutex;
use crate::world::real::open_regular;

/// How long a look-up waits for a file.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// /etc/hosts may be a block list of many megabytes. The file is read line by line, and only the
/// names that were asked for are cached.
const MAX_HOSTS_BYTES: u64 = 256 << 20;
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_CACHED_NAMES: usize = 1024;
const MAX_RESOLV_CONF_BYTES: u64 = 64 << 10;

/// Identifies a version of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileVersion {
    device: u64,
    inode: u64,
    length: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl From<&Metadata> for FileVersion {
    fn from(metadata: &Metadata) -> FileVersion {
        FileVersion {
            device: metadata.dev(),
            inode: metadata.ino(),
            length: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// A file, and what was parsed from it.
struct CachedFile<T> {
    path: PathBuf,
    cached: Arc<Mutex<T>>,
    /// Locked by the thread that reads the file. Holds the last problem that was logged, so that
    /// each problem is logged once.
    reading: Arc<tokio::sync::Mutex<Option<String>>>,
}

impl<T: Default + Send + 'static> CachedFile<T> {
    fn new(path: PathBuf) -> CachedFile<T> {
        CachedFile {
            path,
            cached: Arc::default(),
            reading: Arc::default(),
        }
    }

    /// Opens the file and runs `read` on a thread of its own. Waits for the thread up to
    /// [`READ_TIMEOUT`]. `read` must not hold the cache's lock while it reads.
    async fn refresh(
        &self,
        read: impl FnOnce(File, FileVersion, &Mutex<T>) -> io::Result<()> + Send + 'static,
    ) {
        let (path, cached, reading) =
            (self.path.clone(), self.cached.clone(), self.reading.clone());
        let refreshed = async move {
            let mut last_problem = reading.lock_owned().await;
            #[expect(
                clippy::disallowed_methods,
                reason = "the real seam: blocking work belongs on a thread of its own"
            )]
            let thread = tokio::task::spawn_blocking(move || {
                let read = open_regular(&path, 0).and_then(|file| {
                    let version = FileVersion::from(&file.metadata()?);
                    read(file, version, &cached)
                });
                let problem = match read {
                    // A missing file is an empty one. After any other error the cached content
                    // stays.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        *cached.lock() = T::default();
                        None
                    }
                    read => read.err().map(|error| error.to_string()),
                };
                if problem.is_some() && problem != *last_problem {
                    tracing::warn!(path = %path.display(), problem, "cannot read the file; the content that was read before stays in use");
                }
                *last_problem = problem;
            });
            thread.await
        };
        if timeout(READ_TIMEOUT, refreshed).await.is_err() {
            tracing::debug!(path = %self.path.display(), "reading the file takes too long");
        }
    }
}

/// /etc/hosts.
pub(super) struct Hosts(CachedFile<Addresses>);

/// The addresses of the names that were asked for.
#[derive(Default)]
struct Addresses {
    version: Option<FileVersion>,
    by_name: BTreeMap<String, Vec<IpAddr>>,
}

impl Hosts {
    pub(super) fn new(path: PathBuf) -> Hosts {
        Hosts(CachedFile::new(path))
    }

    /// The addresses of a name in both families, in the order of the file.
    pub(super) async fn lookup(&self, name: &str) -> Vec<IpAddr> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let key = name.clone();
        self.0
            .refresh(move |file, version, cached| cache_name(&key, file, version, cached))
            .await;
        self.0
            .cached
            .lock()
            .by_name
            .get(&name)
            .cloned()
            .unwrap_or_default()
    }
}

/// Searches the file for a name, unless the result is cached and the file has not changed.
fn cache_name(
    name: &str,
    file: File,
    version: FileVersion,
    cached: &Mutex<Addresses>,
) -> io::Result<()> {
    let is_cached =
        |cached: &Addresses| cached.version == Some(version) && cached.by_name.contains_key(name);
    if is_cached(&cached.lock()) {
        return Ok(());
    }
    let addresses = find_addresses(name.as_bytes(), BufReader::new(file))?;
    let mut cached = cached.lock();
    if cached.version != Some(version) || cached.by_name.len() >= MAX_CACHED_NAMES {
        *cached = Addresses {
            version: Some(version),
            by_name: BTreeMap::new(),
        };
    }
    cached.by_name.insert(name.to_owned(), addresses);
    Ok(())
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

fn address_for(name: &[u8], line: &[u8]) -> Option<IpAddr> {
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

pub(super) struct ResolvConf {
    file: CachedFile<Option<(FileVersion, Arc<Conf>)>>,
    port: u16,
}

impl ResolvConf {
    /// `port` is the port of the name servers.
    pub(super) fn new(path: PathBuf, port: u16) -> ResolvConf {
        ResolvConf {
            file: CachedFile::new(path),
            port,
        }
    }

    /// The current configuration. If the file is missing, the defaults apply; if the file cannot be
    /// read, the previous content applies.
    pub(super) async fn current(&self) -> Arc<Conf> {
        let port = self.port;
        self.file
            .refresh(move |file, version, cached| read_conf(file, version, port, cached))
            .await;
        let read = self
            .file
            .cached
            .lock()
            .as_ref()
            .map(|(_, conf)| conf.clone());
        read.unwrap_or_else(|| Arc::new(Conf::parse(b"", own_domain().as_deref(), port)))
    }
}

fn read_conf(
    file: File,
    version: FileVersion,
    port: u16,
    cached: &Mutex<Option<(FileVersion, Arc<Conf>)>>,
) -> io::Result<()> {
    if cached
        .lock()
        .as_ref()
        .is_some_and(|(last, _)| *last == version)
    {
        return Ok(());
    }
    let mut text = Vec::new();
    file.take(MAX_RESOLV_CONF_BYTES).read_to_end(&mut text)?;
    *cached.lock() = Some((
        version,
        Arc::new(Conf::parse(&text, own_domain().as_deref(), port)),
    ));
    Ok(())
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
        *file.cached.lock() = 1;
        let started = tokio::time::Instant::now();
        file.refresh(move |_, _, cached| {
            let _ = hangs.recv();
            *cached.lock() = 2;
            Ok(())
        })
        .await;
        assert_eq!(*file.cached.lock(), 1, "the cached content");
        file.refresh(|_, _, _| panic!("a second thread")).await;
        assert!(started.elapsed() < lab::time::allowed(3 * READ_TIMEOUT));
        drop(release);
        file.refresh(|_, _, cached| {
            *cached.lock() += 10;
            Ok(())
        })
        .await;
        assert_eq!(*file.cached.lock(), 12, "the first read has completed");
    }
}
