//! A network inside one process, in virtual time: in-memory streams over the same lanes as those of a
//! [`Link`](super::Link).
//!
//! Machines are numbered. Bytes from one machine to another use the lane of that ordered pair, regardless of which side
//! opened the connection, so that a fault can be one-way. A machine that is down resets its connections and refuses new
//! ones.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::lane::{Fault, Lane, Shape};
use super::pipe::carry;
use super::timer::Timer;

/// The size of a socket's buffer in bytes, roughly Linux's default.
const SOCKET_BUFFER_LEN: usize = 256 << 10;
/// Connections that wait to be accepted.
const BACKLOG: usize = 128;

/// A machine's number.
pub type MachineId = usize;

/// An accepted connection.
#[derive(Debug)]
pub struct Accepted {
    /// The connection's stream.
    pub stream: DuplexStream,
    /// The machine that opened the connection.
    pub from: MachineId,
}

/// The network. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct VirtualWan(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    seed: u64,
    listeners: BTreeMap<SocketAddr, (MachineId, mpsc::Sender<Accepted>)>,
    lanes: BTreeMap<(MachineId, MachineId), Arc<Lane>>,
    /// A token for each running machine, cancelled when the machine goes down.
    lives: BTreeMap<MachineId, CancellationToken>,
}

impl State {
    fn lane(&mut self, from: MachineId, to: MachineId) -> Arc<Lane> {
        let seed = self.seed ^ ((from as u64) << 32 | to as u64);
        self.lanes.entry((from, to)).or_insert_with(|| Arc::new(Lane::new(seed))).clone()
    }
}

impl VirtualWan {
    /// Creates a network whose jitter is derived from `seed`. All machines are down.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let wan = Self::default();
        wan.0.lock().seed = seed;
        wan
    }

    /// Starts a machine, so that it can open connections.
    pub fn up(&self, machine: MachineId) {
        self.0.lock().lives.insert(machine, CancellationToken::new());
    }

    /// Stops a machine, and closes its listeners and connections.
    pub fn down(&self, machine: MachineId) {
        let mut state = self.0.lock();
        state.listeners.retain(|_, (owner, _)| *owner != machine);
        if let Some(life) = state.lives.remove(&machine) {
            life.cancel();
        }
    }

    /// Listens on `address` for a machine.
    #[must_use]
    pub fn listen(&self, machine: MachineId, address: SocketAddr) -> mpsc::Receiver<Accepted> {
        let (connections, incoming) = mpsc::channel(BACKLOG);
        self.0.lock().listeners.insert(address, (machine, connections));
        incoming
    }

    /// Sets the latency and bandwidth from one machine to another. Bytes already in flight are not affected.
    pub fn shape(&self, from: MachineId, to: MachineId, shape: Shape) {
        self.0.lock().lane(from, to).set_shape(shape);
    }

    /// Returns the latency and bandwidth from one machine to another.
    #[must_use]
    pub fn shape_of(&self, from: MachineId, to: MachineId) -> Shape {
        self.0.lock().lane(from, to).shape()
    }

    /// Sets or clears the fault of the path from one machine to another.
    pub fn fault(&self, from: MachineId, to: MachineId, fault: Fault) {
        self.0.lock().lane(from, to).set_fault(fault);
    }

    /// Clears every fault. Machines that are down stay so.
    pub fn heal(&self) {
        for lane in self.0.lock().lanes.values() {
            lane.set_fault(Fault::None);
        }
    }

    /// Returns the number of bytes that one machine has sent to another.
    #[must_use]
    pub fn carried(&self, from: MachineId, to: MachineId) -> u64 {
        self.0.lock().lane(from, to).carried()
    }

    /// Opens a connection.
    ///
    /// # Errors
    /// `ConnectionRefused` if nothing listens on `to`, and `ConnectionReset` if a machine is down.
    pub async fn connect(&self, from: MachineId, to: SocketAddr) -> io::Result<DuplexStream> {
        let (near, near_far_end) = tokio::io::duplex(SOCKET_BUFFER_LEN);
        let (far_near_end, far) = tokio::io::duplex(SOCKET_BUFFER_LEN);
        let (there, back, listener, lives) = {
            let mut state = self.0.lock();
            let (target, listener) = state.listeners.get(&to).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
            let life = |machine| state.lives.get(&machine).cloned().ok_or(io::ErrorKind::ConnectionReset);
            let lives = [life(from)?, life(target)?];
            (state.lane(from, target), state.lane(target, from), listener, lives)
        };
        // Emulate the round trip of the TCP handshake.
        for lane in [&there, &back] {
            tokio::time::sleep_until(lane.arrival(0)).await;
            let mut fault = lane.fault();
            drop(fault.wait_for(|fault| *fault == Fault::None).await.map_err(|_| io::ErrorKind::ConnectionReset)?);
        }
        if lives.iter().any(CancellationToken::is_cancelled) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        listener.try_send(Accepted { stream: far, from }).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        tokio::spawn(async move {
            let (near_reads, near_writes) = tokio::io::split(near_far_end);
            let (far_reads, far_writes) = tokio::io::split(far_near_end);
            let [client, server] = lives;
            let relayed = async {
                tokio::try_join!(
                    carry(&there, near_reads, far_writes, Timer::Whole),
                    carry(&back, far_reads, near_writes, Timer::Whole)
                )
            };
            tokio::select! {
                biased;
                () = client.cancelled() => {}
                () = server.cancelled() => {}
                // Any result drops both ends, which the peers observe.
                _ = relayed => {}
            }
        });
        Ok(near)
    }
}
