//! The load balancer in front of the apiservers, with the settings that HAProxy usually has there:
//! round robin over TCP, a TCP check every 2 s, a backend is removed after three failed checks and
//! added after two successful ones, and a refused connection is tried at the next backend.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{interval, sleep, timeout};

use super::apiserver::print_line;

/// HAProxy: `inter`.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Failed checks in a row that mark a backend as down, like HAProxy's `fall`.
const FAILURES_UNTIL_DOWN: u32 = 3;
/// Successful checks in a row that mark a backend as up again, like HAProxy's `rise`.
const SUCCESSES_UNTIL_UP: u32 = 2;
/// HAProxy: `timeout connect`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

struct Backend {
    addr: SocketAddr,
    up: AtomicBool,
}

struct LoadBalancer {
    backends: Vec<Backend>,
    next: AtomicUsize,
}

/// Serves until the process ends.
pub(crate) async fn serve(listen: SocketAddr, backends: Vec<SocketAddr>) -> Result<()> {
    let backends = backends
        .into_iter()
        .map(|addr| Backend {
            addr,
            up: AtomicBool::new(true),
        })
        .collect();
    let balancer = Arc::new(LoadBalancer {
        backends,
        next: AtomicUsize::new(0),
    });
    for index in 0..balancer.backends.len() {
        drop(tokio::spawn(Arc::clone(&balancer).check(index)));
    }
    let listener = TcpListener::bind(listen).await?;
    print_line(&serde_json::json!({ "ready": "load-balancer", "listen": listen }));
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(Arc::clone(&balancer).forward(client))),
            Err(_) => sleep(Duration::from_millis(10)).await,
        }
    }
}

impl LoadBalancer {
    async fn check(self: Arc<Self>, index: usize) {
        let Some(backend) = self.backends.get(index) else {
            return;
        };
        // Successive checks that contradict the backend's state.
        let mut contradictions = 0;
        let mut ticks = interval(CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            let up = backend.up.load(Ordering::Relaxed);
            let connects = matches!(
                timeout(CHECK_INTERVAL, TcpStream::connect(backend.addr)).await,
                Ok(Ok(_))
            );
            contradictions = if connects == up {
                0
            } else {
                contradictions + 1
            };
            if contradictions
                >= if up {
                    FAILURES_UNTIL_DOWN
                } else {
                    SUCCESSES_UNTIL_UP
                }
            {
                backend.up.store(!up, Ordering::Relaxed);
                contradictions = 0;
            }
        }
    }

    async fn forward(self: Arc<Self>, mut client: TcpStream) {
        let _ = client.set_nodelay(true);
        if let Some(mut upstream) = self.connect().await {
            let _ = upstream.set_nodelay(true);
            let _ = copy_bidirectional(&mut client, &mut upstream).await;
        }
    }

    /// Connects to the next backend in turn that is up and accepts; each is tried once.
    async fn connect(&self) -> Option<TcpStream> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        for offset in 0..self.backends.len() {
            let backend = self.backends.get((first + offset) % self.backends.len())?;
            if !backend.up.load(Ordering::Relaxed) {
                continue;
            }
            if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(backend.addr)).await
            {
                return Some(stream);
            }
        }
        None
    }
}
