//! The header of the PROXY protocol, versions 1 and 2, in which a load balancer sends its client's address
//! (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>): a pure parser.
//!
//! Returns the client's address and the header's length. Additional fields (TLVs) are skipped, except the
//! checksum. Without a valid header there is no address.
//!
//! The parser is our own, because a header must be complete, valid and unambiguous, and must not allocate.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

/// The longest line of version 1, with its end (§2.1).
const LINE_LEN_MAX: usize = 107;
/// The shortest: `PROXY UNKNOWN`.
const LINE_LEN_MIN: usize = 15;
/// The prefix of a version 1 line.
const LINE_BEGIN: &[u8] = b"PROXY ";
/// The terminator of a version 1 line.
const LINE_END: &[u8] = b"\r\n";
/// The signature of a version 2 header (§2.2).
pub(crate) const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The signature, version and command, family, and the length of the rest.
const FIXED_LEN: usize = 16;
/// Bytes after the fixed part of version 2. Addresses take 216 bytes at most, the fields of known load balancers some
/// hundred, a client's certificate little over a thousand; the protocol would allow 64 KiB. nginx reads 4 KiB.
const BLOCK_LEN_MAX: usize = 4 * 1024;
/// The type of the checksum field (§2.2.4).
const FIELD_CRC32C: u8 = 0x03;

/// The parser's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyHeaderProgress {
    /// Incomplete; at least this many bytes are needed.
    NeedMore(usize),
    /// A complete header.
    Header(ProxyHeader),
}

/// A header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxyHeader {
    /// The client's address. `None` when the load balancer opened the connection itself, as a health check, or does not
    /// know it: the connection's own address applies then.
    pub source: Option<SocketAddr>,
    /// Bytes of the header. The connection's data follows.
    pub len: usize,
}

/// Why the header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyHeaderError {
    /// Starts like neither version.
    #[error("the connection does not start with a PROXY header")]
    NotProxy,
    /// Version 1: unknown words, or too many.
    #[error("the PROXY line is not `PROXY TCP4|TCP6 source destination port port`")]
    Line,
    /// Version 1: the line exceeds the maximum length.
    #[error("the PROXY line does not end within {LINE_LEN_MAX} bytes")]
    LineTooLong,
    /// Version 2: the announced length of addresses and fields exceeds the maximum.
    #[error("the PROXY header announces {0} bytes of addresses and fields, and the limit is {BLOCK_LEN_MAX}")]
    BlockTooLong(usize),
    /// Version 2: unsupported version, command, address family or transport.
    #[error("the PROXY header is not of version 2, for a TCP connection")]
    Kind,
    /// Version 2: a length exceeds the field around it.
    #[error("a length in the PROXY header exceeds the field that contains it")]
    Length,
    /// Version 2: the checksum does not match.
    #[error("the PROXY header's checksum is wrong")]
    Checksum,
}

/// Reads the header that a connection starts with.
///
/// # Errors
/// As soon as the bytes cannot become a header.
pub fn parse_header(bytes: &[u8]) -> Result<ProxyHeaderProgress, ProxyHeaderError> {
    if bytes.is_empty() {
        Ok(ProxyHeaderProgress::NeedMore(LINE_LEN_MIN))
    } else if starts_as(bytes, SIGNATURE) {
        parse_v2(bytes)
    } else if starts_as(bytes, LINE_BEGIN) {
        parse_v1(bytes)
    } else {
        Err(ProxyHeaderError::NotProxy)
    }
}

/// Whether the bytes match `begin`, as far as they go.
fn starts_as(bytes: &[u8], begin: &[u8]) -> bool {
    let compared = bytes.len().min(begin.len());
    bytes[..compared] == begin[..compared]
}

/// Version 1.
fn parse_v1(bytes: &[u8]) -> Result<ProxyHeaderProgress, ProxyHeaderError> {
    let within = &bytes[..bytes.len().min(LINE_LEN_MAX)];
    let Some(end) = within.windows(LINE_END.len()).position(|window| window == LINE_END) else {
        let missing = if within.ends_with(b"\r") { 1 } else { LINE_END.len() };
        let least = within.len() + missing;
        return if least > LINE_LEN_MAX {
            Err(ProxyHeaderError::LineTooLong)
        } else {
            Ok(ProxyHeaderProgress::NeedMore(least.max(LINE_LEN_MIN)))
        };
    };
    let len = end + LINE_END.len();
    let words = std::str::from_utf8(&within[LINE_BEGIN.len()..end]).map_err(|_| ProxyHeaderError::Line)?;
    Ok(ProxyHeaderProgress::Header(ProxyHeader { source: source_of_words(words)?, len }))
}

fn source_of_words(words: &str) -> Result<Option<SocketAddr>, ProxyHeaderError> {
    let mut words = words.split(' ');
    let family = words.next();
    // The rest of the line is ignored.
    if family == Some("UNKNOWN") {
        return Ok(None);
    }
    let [Some(source), Some(destination), Some(source_port), Some(destination_port), None] =
        std::array::from_fn(|_| words.next())
    else {
        return Err(ProxyHeaderError::Line);
    };
    let source = match family {
        Some("TCP4") => parse_source_ip::<Ipv4Addr>(source, destination)?,
        Some("TCP6") => parse_source_ip::<Ipv6Addr>(source, destination)?,
        _ => return Err(ProxyHeaderError::Line),
    };
    parse_port(destination_port)?;
    Ok(Some(SocketAddr::new(source, parse_port(source_port)?)))
}

/// The first of two addresses of one family.
fn parse_source_ip<A: FromStr + Into<IpAddr>>(source: &str, destination: &str) -> Result<IpAddr, ProxyHeaderError> {
    match (source.parse::<A>(), destination.parse::<A>()) {
        (Ok(source), Ok(_)) => Ok(source.into()),
        _ => Err(ProxyHeaderError::Line),
    }
}

/// A port as §2.1 writes it: digits, without a zero before others.
fn parse_port(text: &str) -> Result<u16, ProxyHeaderError> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    text.parse().ok().filter(|_| is_plain).ok_or(ProxyHeaderError::Line)
}

/// Version 2.
fn parse_v2(bytes: &[u8]) -> Result<ProxyHeaderProgress, ProxyHeaderError> {
    let Some((fixed, rest)) = bytes.split_first_chunk::<FIXED_LEN>() else {
        return Ok(ProxyHeaderProgress::NeedMore(FIXED_LEN));
    };
    let [.., version_and_command, kind, high, low] = *fixed;
    let block_len = usize::from(u16::from_be_bytes([high, low]));
    let is_local = match version_and_command {
        0x20 => true,
        0x21 => false,
        _ => return Err(ProxyHeaderError::Kind),
    };
    if block_len > BLOCK_LEN_MAX {
        return Err(ProxyHeaderError::BlockTooLong(block_len));
    }
    let len = FIXED_LEN + block_len;
    let Some(block) = rest.get(..block_len) else { return Ok(ProxyHeaderProgress::NeedMore(len)) };
    // §2.2: the rest of a load balancer's own header is ignored.
    if is_local {
        return Ok(ProxyHeaderProgress::Header(ProxyHeader { source: None, len }));
    }
    let (source, fields) = match kind {
        // Unknown, or a client on a Unix socket of the load balancer's machine.
        0x00 | 0x31 => return Ok(ProxyHeaderProgress::Header(ProxyHeader { source: None, len })),
        0x11 => parse_address_block::<4>(block)?,
        0x21 => parse_address_block::<16>(block)?,
        _ => return Err(ProxyHeaderError::Kind),
    };
    verify_tlvs(&bytes[..len], fields)?;
    Ok(ProxyHeaderProgress::Header(ProxyHeader { source: Some(source), len }))
}

/// The source address of a block, and the fields after its addresses: two of `N` bytes and two ports.
fn parse_address_block<const N: usize>(block: &[u8]) -> Result<(SocketAddr, &[u8]), ProxyHeaderError>
where
    IpAddr: From<[u8; N]>,
{
    let (source, rest) = block.split_first_chunk::<N>().ok_or(ProxyHeaderError::Length)?;
    let (_destination, rest) = rest.split_first_chunk::<N>().ok_or(ProxyHeaderError::Length)?;
    let (&[high, low, _, _], fields) = rest.split_first_chunk::<4>().ok_or(ProxyHeaderError::Length)?;
    Ok((SocketAddr::new(IpAddr::from(*source), u16::from_be_bytes([high, low])), fields))
}

/// Walks the fields at the end of `header`, and verifies its checksum if it has one.
fn verify_tlvs(header: &[u8], mut fields: &[u8]) -> Result<(), ProxyHeaderError> {
    while !fields.is_empty() {
        let (&[kind, high, low], rest) = fields.split_first_chunk::<3>().ok_or(ProxyHeaderError::Length)?;
        let (value, rest) =
            rest.split_at_checked(u16::from_be_bytes([high, low]).into()).ok_or(ProxyHeaderError::Length)?;
        if kind == FIELD_CRC32C {
            let value: [u8; 4] = value.try_into().map_err(|_| ProxyHeaderError::Length)?;
            // The checksum is computed with its own field set to zero.
            let before = &header[..header.len() - rest.len() - value.len()];
            let sum = [before, &[0; 4], rest].into_iter().flatten().fold(u32::MAX, crc32c);
            if !sum != u32::from_be_bytes(value) {
                return Err(ProxyHeaderError::Checksum);
            }
        }
        fields = rest;
    }
    Ok(())
}

/// Adds one byte to a CRC-32C (RFC 3309), bit by bit: a table is not worth its size here.
fn crc32c(sum: u32, byte: &u8) -> u32 {
    /// Castagnoli's polynomial, its bits reversed.
    const POLYNOMIAL: u32 = 0x82F6_3B78;
    (0..8).fold(sum ^ u32::from(*byte), |sum, _| (sum >> 1) ^ (POLYNOMIAL & (sum & 1).wrapping_neg()))
}

#[cfg(test)]
mod tests;
