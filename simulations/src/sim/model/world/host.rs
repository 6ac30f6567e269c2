//! Implements prismesh's interfaces to the outside (`Net`, `Datagram`, `Resolver`, `Store`,
//! `WallClock`) on a modelled machine.
//!
//! While the modelled agent process is stalled, its calls to these interfaces wait. Once it is
//! dead, they fail, or never return if an error would only make the caller retry.

use std::future::{Future, poll_fn};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use prismesh::internal::world::{
    AckState, BoxFuture, Datagram, DatagramSocket, Listener, Lookup, Net, Origin, Received,
    Resolver, Store, Stream, WallClock,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::disk::Disk;
use super::tcp::Owner;
use super::{Gate, Sim};
use crate::sim::model::state::{ConnId, MachineId, RunId};

/// The time of day at the start of a simulation, since 1970.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

/// A machine as one process sees it.
#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) sim: Sim,
    pub(crate) machine: MachineId,
    /// The agent's process; [`None`] for clients and other programs, which never stall.
    pub(crate) run: Option<RunId>,
    pub(crate) disk: Disk,
}

impl Host {
    /// Creates the host for a program other than the agent, such as a client.
    pub(crate) fn new(sim: &Sim, machine: MachineId) -> Host {
        Host {
            sim: sim.clone(),
            machine,
            run: None,
            disk: Disk::default(),
        }
    }

    /// Pending while the process is stalled, and an error once it is dead.
    fn gate(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.gate_of(self.run, cx)
    }

    fn gate_of(&self, run: Option<RunId>, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let Some(run) = run else {
            return Poll::Ready(Ok(()));
        };
        let mut core = self.sim.core();
        match core.gate(run) {
            Gate::Open => Poll::Ready(Ok(())),
            Gate::Dead => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            Gate::Stalled => {
                core.park(run, cx.waker());
                Poll::Pending
            }
        }
    }

    pub(crate) async fn pass(&self) -> io::Result<()> {
        poll_fn(|cx| self.gate(cx)).await
    }

    fn owner(&self) -> Owner {
        self.run.map_or(Owner::Task, Owner::Agent)
    }

    pub(crate) async fn dial(&self, to: SocketAddr, owner: Owner) -> io::Result<SimStream> {
        self.pass().await?;
        let conn = self.sim.core().dial(self.machine, owner, to)?;
        self.sim.wake_pump();
        let stream = SimStream {
            host: self.clone(),
            conn,
            end: 0,
        };
        poll_fn(|cx| {
            std::task::ready!(self.gate(cx))?;
            self.sim.core().dialled(conn, cx.waker())
        })
        .await?;
        Ok(stream)
    }

    pub(crate) fn bind_listener(&self, addr: SocketAddr) -> io::Result<SimListener> {
        let addr = self.sim.core().listen(self.machine, self.run, addr)?;
        Ok(SimListener {
            host: self.clone(),
            addr,
        })
    }
}

impl Net for Host {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            self.pass().await?;
            Ok(Box::new(self.bind_listener(addr)?) as Box<dyn Listener>)
        })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        let mut core = self.sim.core();
        if let Some(server) = core.state.machine_at(to.ip(), self.machine) {
            let now = core.now;
            core.log.record_dial(self.machine, server, now);
        }
        Box::pin(async move { Ok(Box::new(self.dial(to, self.owner()).await?) as Box<dyn Stream>) })
    }
}

pub(crate) struct SimListener {
    host: Host,
    addr: SocketAddr,
}

impl SimListener {
    pub(crate) async fn next(&self) -> io::Result<(SimStream, SocketAddr)> {
        poll_fn(|cx| match std::task::ready!(self.host.gate(cx)) {
            // The process is dead. Block forever, because an error would make the caller retry.
            Err(_) => Poll::Pending,
            Ok(()) => self
                .host
                .sim
                .core()
                .accept(self.host.machine, self.addr.port(), cx.waker()),
        })
        .await
        .map(|(conn, from)| {
            (
                SimStream {
                    host: self.host.clone(),
                    conn,
                    end: 1,
                },
                from,
            )
        })
    }
}

impl Listener for SimListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            let (stream, from) = self.next().await?;
            Ok((Box::new(stream) as Box<dyn Stream>, from))
        })
    }

    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
        let next = pin!(self.next())
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(next) = next else {
            return Ok(None);
        };
        let (stream, from) = next?;
        Ok(Some((Box::new(stream), from)))
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        let mut core = self.host.sim.core();
        let ours = self
            .host
            .run
            .is_none_or(|run| !matches!(core.gate(run), Gate::Dead));
        if ours && !core.is_kept(self.host.machine, self.addr.port()) {
            core.unlisten(self.host.machine, self.addr.port());
        }
        drop(core);
        self.host.sim.wake_pump();
    }
}

pub(crate) struct SimStream {
    host: Host,
    conn: ConnId,
    end: usize,
}

impl SimStream {
    /// Checks whether the stream's current owner may run. A handover changes the owning process.
    fn gate(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let holder = self.host.sim.core().holder(self.conn, self.end);
        self.host.gate_of(holder.or(self.host.run), cx)
    }
}

impl AsyncRead for SimStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::task::ready!(self.gate(cx))?;
        self.host.sim.core().read(self.conn, self.end, cx, buffer)
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        std::task::ready!(self.gate(cx))?;
        let written = self.host.sim.core().write(self.conn, self.end, cx, bytes);
        self.host.sim.wake_pump();
        written
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        std::task::ready!(self.gate(cx))?;
        self.host.sim.core().shut(self.conn, self.end);
        self.host.sim.wake_pump();
        Poll::Ready(Ok(()))
    }
}

impl Stream for SimStream {
    fn reset_on_drop(&mut self) {
        self.host.sim.core().reset_on_drop(self.conn, self.end);
    }

    fn origin(&self) -> Option<Origin> {
        match self.host.sim.core().tcp.conns.get(&self.conn)?.ends[0].owner {
            Owner::Cgroup(cgroup) => Some(Origin { cgroup, user: 0 }),
            _ => None,
        }
    }

    fn ack_state(&self) -> Option<AckState> {
        self.host.sim.core().peer(self.conn, self.end)
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.host.sim.core().drop_end(self.conn, self.end);
        self.host.sim.wake_pump();
    }
}

impl Datagram for Host {
    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            self.pass().await?;
            let run = self.run.unwrap_or_default();
            let addr = self.sim.core().udp_bind(self.machine, run, addr)?;
            Ok(Box::new(SimSocket {
                host: self.clone(),
                addr,
            }) as Box<dyn DatagramSocket>)
        })
    }

    fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr> {
        super::udp::source_address_for(self.machine, to.ip())
    }
}

struct SimSocket {
    host: Host,
    addr: SocketAddr,
}

impl DatagramSocket for SimSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.host.pass().await?;
            let sent =
                self.host
                    .sim
                    .core()
                    .udp_send(self.host.machine, self.addr.port(), to, bytes);
            self.host.sim.wake_pump();
            sent
        })
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        Box::pin(poll_fn(move |cx| {
            match std::task::ready!(self.host.gate(cx)) {
                // The process is dead. Block forever, because an error would make the caller retry.
                Err(_) => Poll::Pending,
                Ok(()) => self.host.sim.core().udp_receive(
                    self.host.machine,
                    self.addr.port(),
                    buffer,
                    cx.waker(),
                ),
            }
        }))
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        let run = self.host.run.unwrap_or_default();
        self.host
            .sim
            .core()
            .udp_close(self.host.machine, run, self.addr.port());
    }
}

/// The model has no DNS.
impl Resolver for Host {
    fn lookup<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Lookup>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }
}

impl Store for Host {
    fn read<'a>(&'a self, path: &'a Path, max: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        Box::pin(async move {
            self.pass().await?;
            self.disk.read(path, max)
        })
    }

    fn write<'a>(&'a self, path: &'a Path, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.pass().await?;
            self.disk.write(path, bytes);
            Ok(())
        })
    }
}

impl WallClock for Host {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + EPOCH + Duration::from_millis(self.sim.now())
    }
}
