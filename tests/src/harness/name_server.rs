//! A DNS server whose records a test changes. It is written by hand from RFC 1035 §4, and shares no code with the
//! resolver under test.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

const HEADER_LEN: usize = 12;
const TYPE_A: u8 = 1;
const TYPE_CNAME: u8 = 5;
const NXDOMAIN: u8 = 3;
/// The TTL of all records, in seconds.
const TTL: u8 = 1;

/// A running server. It stops when dropped.
#[derive(Debug)]
pub struct NameServer {
    zone: Arc<Mutex<ScriptedZone>>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct ScriptedZone {
    aliases: BTreeMap<String, String>,
    /// The addresses of each name. An answer has the first, which then moves to the end.
    addresses: BTreeMap<String, Vec<Ipv4Addr>>,
    is_silent: bool,
    asked: Vec<String>,
}

impl NameServer {
    /// Starts a server without records.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub async fn start(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address).await?;
        let zone = Arc::<Mutex<ScriptedZone>>::default();
        let served = zone.clone();
        let task = tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((len, client)) = socket.recv_from(&mut buffer).await {
                let response = served.lock().respond(&buffer[..len]);
                if let Some(response) = response {
                    // The client may have gone.
                    let _ = socket.send_to(&response, client).await;
                }
            }
        });
        Ok(Self { zone, _task: AbortOnDropHandle::new(task) })
    }

    /// Gives `name` these addresses, of which each answer has the next.
    pub fn set_addresses(&self, name: &str, addresses: &[Ipv4Addr]) {
        self.zone.lock().addresses.insert(name.to_owned(), addresses.to_vec());
    }

    /// Makes `name` a CNAME of `target`.
    pub fn set_alias(&self, name: &str, target: &str) {
        self.zone.lock().aliases.insert(name.to_owned(), target.to_owned());
    }

    /// Drops all queries, or answers them again.
    pub fn set_silent(&self, is_silent: bool) {
        self.zone.lock().is_silent = is_silent;
    }

    /// Returns the names that were asked for since the last call.
    #[must_use]
    pub fn take_queries(&self) -> Vec<String> {
        std::mem::take(&mut self.zone.lock().asked)
    }
}

impl ScriptedZone {
    fn respond(&mut self, query: &[u8]) -> Option<Vec<u8>> {
        let (name, name_end) = question_name(query)?;
        let question = query.get(..name_end + 4)?;
        self.asked.push(name.clone());
        if self.is_silent {
            return None;
        }

        let mut records = Vec::new();
        let owner = self.aliases.get(&name).unwrap_or(&name);
        if *owner != name {
            records.push(record(&name, TYPE_CNAME, &encode_name(owner)));
        }
        let addresses = self.addresses.get_mut(owner).filter(|addresses| !addresses.is_empty());
        let code = if addresses.is_some() { 0 } else { NXDOMAIN };
        if let Some(addresses) = addresses.filter(|_| question[name_end..name_end + 2] == [0, TYPE_A]) {
            records.push(record(owner, TYPE_A, &addresses[0].octets()));
            addresses.rotate_left(1);
        }

        let mut response = question.to_vec();
        let count = u8::try_from(records.len()).ok()?;
        // A response with recursion available, one question, and only answers.
        response[2..HEADER_LEN].copy_from_slice(&[0x81, 0x80 | code, 0, 1, 0, count, 0, 0, 0, 0]);
        response.extend(records.concat());
        Some(response)
    }
}

/// Returns the name in a query, and the offset after it.
fn question_name(query: &[u8]) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut at = HEADER_LEN;
    loop {
        let len = usize::from(*query.get(at)?);
        at += 1;
        if len == 0 {
            return Some((labels.join("."), at));
        }
        labels.push(String::from_utf8_lossy(query.get(at..at + len)?).to_lowercase());
        at += len;
    }
}

fn with_length(data: &[u8]) -> Vec<u8> {
    [&[u8::try_from(data.len()).expect("names are short")], data].concat()
}

fn encode_name(name: &str) -> Vec<u8> {
    name.split('.').chain([""]).flat_map(|label| with_length(label.as_bytes())).collect()
}

fn record(owner: &str, kind: u8, data: &[u8]) -> Vec<u8> {
    // The type, the class IN, the TTL, and the high byte of the length.
    [encode_name(owner), vec![0, kind, 0, 1, 0, 0, 0, TTL, 0], with_length(data)].concat()
}
