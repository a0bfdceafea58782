//! Opens a health stream, and counts the entries of each message before it is decoded.
//!
//! An empty entry takes two bytes on the wire and fifty or more in memory, so a message within the limit of bytes could
//! decode to a gigabyte.

use isthmus_model::registry::{EXPORTS_PER_CLUSTER_MAX, NODES_MAX};
use isthmus_model::service::headless::INSTANCES_PER_CLUSTER_MAX;
use isthmus_model::service::selection::{LABELS_MAX, SIDECARS_PER_CLUSTER_MAX, VARIANTS_PER_CLUSTER_MAX};
use isthmus_model::service::{PORTS_PER_SERVICE_MAX, SERVERS_PER_CLUSTER_MAX};
use prost::Message;
use prost::bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::client::Grpc;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstEncoder;

use super::HEALTH_UPDATE_BYTES_MAX;
use crate::error::WireError;
use crate::field;
use crate::peer::{HealthRequest, HealthUpdate};
use crate::quota::LIMITS_PER_GATEWAY_MAX;

/// A repeated field: its name, its path of field numbers in `peer.proto`, and its maximum number of entries in one
/// message.
struct RepeatedField(&'static str, &'static [u32], usize);

/// The entry limit of each repeated field. Service lists get twice the limit, because one message can withdraw all
/// services and add as many new ones.
const REPEATED_FIELDS: [RepeatedField; 19] = [
    RepeatedField("health.services", &[1], EXPORTS_PER_CLUSTER_MAX),
    RepeatedField("health.services.accounts", &[1, 4], SERVERS_PER_CLUSTER_MAX),
    RepeatedField("health.removed", &[2], EXPORTS_PER_CLUSTER_MAX),
    RepeatedField("health.instances.service", &[4], 2 * INSTANCES_PER_CLUSTER_MAX),
    RepeatedField("health.instances", &[4, 2], INSTANCES_PER_CLUSTER_MAX),
    RepeatedField("health.instances.ports", &[4, 2, 3], INSTANCES_PER_CLUSTER_MAX * PORTS_PER_SERVICE_MAX),
    RepeatedField("health.variants.service", &[6], 2 * VARIANTS_PER_CLUSTER_MAX),
    RepeatedField("health.variants", &[6, 2], VARIANTS_PER_CLUSTER_MAX),
    RepeatedField("health.variants.labels", &[6, 2, 1], VARIANTS_PER_CLUSTER_MAX * LABELS_MAX),
    RepeatedField("health.limits", &[8], LIMITS_PER_GATEWAY_MAX),
    RepeatedField("health.sidecars.service", &[10], 2 * SIDECARS_PER_CLUSTER_MAX),
    RepeatedField("health.sidecars.groups", &[10, 2], SIDECARS_PER_CLUSTER_MAX),
    // The packed ids need not be counted singly: they take as much memory as on the wire.
    RepeatedField("health.sidecars", &[10, 2, 2], SIDECARS_PER_CLUSTER_MAX),
    RepeatedField("health.links", &[12], 1),
    RepeatedField("health.links.undialed", &[12, 3], NODES_MAX),
    RepeatedField("health.links.absent", &[12, 4], NODES_MAX),
    RepeatedField("health.links.heard", &[12, 5], NODES_MAX),
    RepeatedField("health.links.lost", &[12, 6], NODES_MAX),
    RepeatedField("health.protocol_reports", &[16], NODES_MAX),
];

/// The messages of a health stream, or the reason why one is refused.
pub type Updates = Streaming<Result<HealthUpdate, WireError>>;

/// Opens the health stream of the gateway behind `channel`.
///
/// # Errors
/// If the gateway cannot be reached, or refuses.
pub async fn watch(channel: Channel, request: HealthRequest) -> Result<Updates, Status> {
    let mut client = Grpc::new(channel).max_decoding_message_size(HEALTH_UPDATE_BYTES_MAX);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static("/isthmus.peer.v1.Health/Watch");
    Ok(client.server_streaming(Request::new(request), path, EntryLimitCodec).await?.into_inner())
}

struct EntryLimitCodec;

impl Codec for EntryLimitCodec {
    type Encode = HealthRequest;
    type Decode = Result<HealthUpdate, WireError>;
    type Encoder = ProstEncoder<HealthRequest>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Decoder for EntryLimitCodec {
    type Item = Result<HealthUpdate, WireError>;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Status> {
        Ok(Some(decode(&source.copy_to_bytes(source.remaining()))))
    }
}

pub(super) fn decode(message: &[u8]) -> Result<HealthUpdate, WireError> {
    count_entries(message, &[], &mut [0; REPEATED_FIELDS.len()])?;
    HealthUpdate::decode(message).map_err(|_| MALFORMED)
}

const MALFORMED: WireError = WireError::Malformed { field: "health" };

/// Adds the entries of the repeated fields of the message at `path` to `counts`.
fn count_entries(
    mut message: &[u8],
    path: &[u32],
    counts: &mut [usize; REPEATED_FIELDS.len()],
) -> Result<(), WireError> {
    while !message.is_empty() {
        let (number, kind) = decode_key(&mut message).map_err(|_| MALFORMED)?;
        let found =
            REPEATED_FIELDS.iter().position(|RepeatedField(_, own, _)| own.split_last() == Some((&number, path)));
        let Some(index) = found.filter(|_| kind == WireType::LengthDelimited) else {
            skip_field(kind, number, &mut message, DecodeContext::default()).map_err(|_| MALFORMED)?;
            continue;
        };
        let RepeatedField(name, own, limit) = REPEATED_FIELDS[index];
        counts[index] += 1;
        field::count(name, counts[index], limit)?;
        let length = decode_varint(&mut message).ok().and_then(|length| usize::try_from(length).ok());
        let entry = length.and_then(|length| message.split_off(..length)).ok_or(MALFORMED)?;
        if REPEATED_FIELDS.iter().any(|RepeatedField(_, inner, _)| inner.len() > own.len() && inner.starts_with(own)) {
            count_entries(entry, own, counts)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::encoding::{encode_key, encode_varint};

    use super::*;
    use crate::health::{ExportedHealth, apply_delta};
    use crate::peer::{Instance, ServiceInstances, ServiceSidecars, SidecarGroup};

    fn entry(number: u32, content: &[u8]) -> Vec<u8> {
        let mut entry = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut entry);
        encode_varint(content.len() as u64, &mut entry);
        [&entry, content].concat()
    }

    #[test]
    fn repeated_field_over_its_limit_is_refused_before_decoding() {
        for RepeatedField(field, path, limit) in REPEATED_FIELDS {
            let (last, outer) = path.split_last().expect("a path");
            let with = |count| {
                outer.iter().rev().fold(entry(*last, &[]).repeat(count), |inner, number| entry(*number, &inner))
            };
            assert_eq!(count_entries(&with(limit), &[], &mut [0; REPEATED_FIELDS.len()]), Ok(()), "{field}");
            assert_eq!(decode(&with(10 * limit)), Err(WireError::TooMany { field, count: limit + 1, limit }));
        }
        assert_eq!(decode(&[0x0a, 0x05, 0]), Err(MALFORMED));
    }

    #[test]
    fn field_number_paths_match_the_encoded_health_update() {
        let instance = Instance { ports: [(80, 8080), (81, 8081)].into(), ..Instance::default() };
        let update = HealthUpdate {
            instances: vec![ServiceInstances { service: "a/b".to_owned(), instances: vec![instance; 3] }],
            sidecars: vec![ServiceSidecars {
                service: "a/b".to_owned(),
                groups: vec![SidecarGroup { variant: None, ids: vec![1] }],
            }],
            clock: 7,
            links: Some(crate::peer::Links { absent: vec![1], ..Default::default() }),
            ..HealthUpdate::default()
        };
        let mut counts = [0; REPEATED_FIELDS.len()];
        count_entries(&update.encode_to_vec(), &[], &mut counts).expect("within the limits");
        assert_eq!(counts, [0, 0, 0, 1, 3, 6, 0, 0, 0, 0, 1, 1, 1, 1, 0, 1, 0, 0, 0]);
        assert_eq!(decode(&update.encode_to_vec()), Ok(update));
    }

    #[test]
    fn groups_without_sidecars_take_no_memory() {
        let service =
            |number| ServiceSidecars { service: format!("a/b{number}"), groups: vec![SidecarGroup::default(); 3] };
        let mut offered = ExportedHealth::default();
        apply_delta(
            &mut offered,
            &HealthUpdate { sidecars: (0..100).map(service).collect(), ..HealthUpdate::default() },
        )
        .expect("valid");
        assert_eq!(offered, ExportedHealth::default());
    }
}
