//! Clients that speak HTTP by hand over TLS. They can stay quiet on an open connection, and notice
//! when it is reset.

use lab::client::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::*;

/// A client with one connection through the agent.
pub(crate) struct RawClient(pub(crate) Connection);

impl RawClient {
    /// Connects, and sends a request, so that the connection is established.
    pub(crate) async fn connect(env: &TestEnv, agent: &Agent) -> Result<RawClient> {
        let mut client = RawClient(env.client(agent, "/")?.connect().await?);
        client.get("/hello").await.context("its first request")?;
        Ok(client)
    }

    /// Connects as a client with HTTP/2 does, and reads the server's settings. The connection is
    /// good for no request.
    pub(crate) async fn offering_http2(env: &TestEnv, agent: &Agent) -> Result<RawClient> {
        let mut connection = env.client(agent, "/")?.offering_http2().connect().await?;
        let mut header = [0; 9];
        connection.read_exact(&mut header).await?;
        let length = u16::from_be_bytes([header[1], header[2]]);
        connection.read_exact(&mut vec![0; length.into()]).await?;
        Ok(RawClient(connection))
    }

    /// Sends a request, and reads the body of the response.
    pub(crate) async fn get(&mut self, path: &str) -> Result<String> {
        self.send_get(path).await?;
        self.read_response().await
    }

    /// Checks that the connection is reset within `limit`.
    pub(crate) async fn check_is_reset(&mut self, limit: Duration) -> Result<()> {
        ensure!(
            timeout(limit, self.0.read_u8())
                .await
                .context("the connection was not reset")?
                .is_err()
        );
        Ok(())
    }

    /// Sends a request without waiting for the response.
    pub(crate) async fn send_get(&mut self, path: &str) -> Result<()> {
        self.0
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: kubernetes\r\n\r\n").as_bytes())
            .await?;
        Ok(self.0.flush().await?)
    }

    /// Uploads `bytes` to an apiserver that starts to read them after `pause_ms`. Returns the
    /// number of bytes that arrived.
    pub(crate) async fn upload(&mut self, bytes: usize, pause_ms: u64) -> Result<String> {
        const CHUNK: usize = 50_000;
        let head = format!(
            "POST /upload?pause_ms={pause_ms} HTTP/1.1\r\nhost: kubernetes\r\ncontent-length: {bytes}\r\n\r\n"
        );
        self.0.write_all(head.as_bytes()).await?;
        for _ in 0..bytes / CHUNK {
            self.0.write_all(&[7; CHUNK]).await.context("the upload")?;
        }
        // TLS may still hold bytes that did not fit into the send buffer.
        self.0.flush().await.context("the end of the upload")?;
        self.read_response().await
    }

    /// Reads a response, and returns its body. The response must have a `Content-Length`.
    pub(crate) async fn read_response(&mut self) -> Result<String> {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(self.0.read_u8().await.context("the head of the response")?);
        }
        let head = String::from_utf8_lossy(&head).to_lowercase();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .context("a length")?;
        let mut body = vec![0; length.trim().parse()?];
        self.0.read_exact(&mut body).await?;
        Ok(String::from_utf8(body)?)
    }
}

/// Connects nine clients.
pub(crate) async fn connect_nine(env: &TestEnv, agent: &Agent) -> Result<Vec<RawClient>> {
    let mut clients = Vec::new();
    for _ in 0..9 {
        clients.push(RawClient::connect(env, agent).await?);
    }
    Ok(clients)
}

/// Checks that all connections still work.
pub(crate) async fn check_connections(clients: &mut [RawClient]) -> Result<()> {
    for (number, client) in clients.iter_mut().enumerate() {
        client
            .get("/still-there")
            .await
            .with_context(|| format!("the quiet connection of client {number} is gone"))?;
    }
    Ok(())
}

/// Checks that all connections still work, and that the agent has reset no other connection either.
pub(crate) async fn check_all_kept(clients: &mut [RawClient], agent: &Agent) -> Result<()> {
    check_connections(clients).await?;
    check_no_resets(agent).await
}

/// Checks that the agent has reset no connection, and has not panicked.
pub(crate) async fn check_no_resets(agent: &Agent) -> Result<()> {
    let resets = agent.metric("prismesh_upstream_resets_total").await?;
    ensure!(
        resets == 0.0,
        "{resets} connections were reset:\n{}",
        agent.process.output()
    );
    agent.check_no_panic().await
}
