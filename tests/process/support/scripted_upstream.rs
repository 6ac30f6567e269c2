//! An upstream inside the test process. It answers probes, and leaves clients to the test after
//! their ClientHello.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use crate::support::*;

pub(crate) struct ScriptedUpstream {
    tls: Arc<rustls::ServerConfig>,
    /// Probes are answered with 200, otherwise their connections are closed.
    pub(crate) answers_probes: AtomicBool,
    pub(crate) answered_probes: AtomicUsize,
    /// Number of ClientHellos from clients, not from probes.
    pub(crate) client_hellos: AtomicUsize,
}

impl ScriptedUpstream {
    /// `serve_client` gets the server name and the connection of each client.
    pub(crate) fn start<F>(
        env: &TestEnv,
        listener: TcpListener,
        serve_client: fn(String, TcpStream) -> F,
    ) -> Result<Arc<Self>>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let upstream = Arc::new(ScriptedUpstream {
            tls: Arc::new(
                env.ca
                    .server_certificate("upstream", &[])?
                    .server_config()?,
            ),
            answers_probes: AtomicBool::new(true),
            answered_probes: AtomicUsize::new(0),
            client_hellos: AtomicUsize::new(0),
        });
        let serve = move |upstream: Arc<Self>, stream: TcpStream| async move {
            let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let name = handshake
                .client_hello()
                .server_name()
                .unwrap_or_default()
                .to_owned();
            if name == "kubernetes" {
                return upstream.serve_probe(handshake).await;
            }
            upstream.client_hellos.fetch_add(1, Ordering::SeqCst);
            serve_client(name, handshake.io).await
        };
        let server = upstream.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(server.clone(), stream));
            }
        });
        Ok(upstream)
    }

    async fn serve_probe(&self, handshake: StartHandshake<TcpStream>) -> Result<()> {
        if !self.answers_probes.load(Ordering::SeqCst) {
            return Ok(());
        }
        let mut stream = handshake.into_stream(self.tls.clone()).await?;
        while stream.read(&mut [0; 4096]).await? > 0 {
            if !self.answers_probes.load(Ordering::SeqCst) {
                return Ok(());
            }
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")
                .await?;
            stream.flush().await?;
            self.answered_probes.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }
}
