//! Turns a message's bytes into its response's bytes, for any transport.
//!
//! [`Responder::decide`] never waits: it answers from the view at once. Only a query that must go upstream becomes
//! [`PendingQuery`], and [`Responder::forward_query`] waits for it.

use std::net::SocketAddr;
use std::sync::Arc;

use hickory_proto::op::{Edns, Message, Metadata, ResponseCode};
use hickory_proto::rr::{DNSClass, LowerName, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use hickory_server::zone_handler::MessageResponseBuilder;
use isthmus_model::view::View;
use tokio::sync::watch;
use tracing::debug;

use crate::answer::{DnsAnswer, answer};
use crate::forward::{ForwardPermit, Forwarder};
use crate::metrics::{DnsMetrics, QueryOutcome};
use crate::namespaces::Namespaces;
use crate::rate_limit::ResponseRateLimit;
use crate::render::{Sections, Zone};
use crate::screen::{HEADER_LEN, RCODE_FORMERR, RCODE_SERVFAIL, Screened, header_only, screen};
use crate::upstream::Question;
use crate::withdrawn::WithdrawnNames;

/// The largest UDP response, and the size advertised to upstream servers: it passes unfragmented everywhere (DNS Flag
/// Day 2020). Also bounds the bytes that a spoofed query can direct at a victim.
/// BIND and Unbound send 1,232 bytes at most too.
pub(crate) const UDP_PAYLOAD_MAX: u16 = 1_232;
/// The largest UDP response to a client without EDNS (RFC 1035 §4.2.1), and the least that EDNS can ask for.
const UDP_PAYLOAD_MIN: u16 = 512;

/// The action to take for a message.
pub(crate) enum ResponderAction {
    /// Send nothing. Over TCP, close the connection.
    Silence,
    /// Send this response.
    Reply(Vec<u8>),
    /// Ask an upstream server first.
    Forward(Box<PendingQuery>),
}

/// A query that an upstream server has to answer.
pub(crate) struct PendingQuery {
    request: Request,
    question: Question,
    permit: ForwardPermit,
}

/// Answers messages.
pub(crate) struct Responder {
    view: watch::Receiver<Arc<View>>,
    namespaces: Namespaces,
    withdrawn: WithdrawnNames,
    zone: Zone,
    forwarder: Forwarder,
    rate_limit: ResponseRateLimit,
    metrics: Arc<DnsMetrics>,
}

/// A response's code, AA flag and sections.
struct DnsResponse {
    code: ResponseCode,
    authoritative: bool,
    sections: Sections,
}

impl DnsResponse {
    fn error(code: ResponseCode) -> Self {
        Self { code, authoritative: false, sections: Sections::default() }
    }
}

impl Responder {
    pub(crate) fn new(
        view: watch::Receiver<Arc<View>>,
        zone: Zone,
        forwarder: Forwarder,
        metrics: Arc<DnsMetrics>,
    ) -> Self {
        Self {
            view,
            namespaces: Namespaces::default(),
            withdrawn: WithdrawnNames::default(),
            zone,
            forwarder,
            rate_limit: ResponseRateLimit::default(),
            metrics,
        }
    }

    /// Keeps track of withdrawn names, until the view's sender is dropped.
    pub(crate) async fn track_withdrawn_names(self: Arc<Self>) {
        self.withdrawn.track_view_updates(self.view.clone()).await;
    }

    /// Decides how to handle a message from `source`.
    pub(crate) fn decide(&self, message: Vec<u8>, source: SocketAddr, protocol: Protocol) -> ResponderAction {
        match screen(&message) {
            Screened::Query => {}
            Screened::Silence => {
                self.metrics.record(QueryOutcome::Malformed);
                return ResponderAction::Silence;
            }
            Screened::Reply(reply) => {
                self.metrics.record(QueryOutcome::Malformed);
                return ResponderAction::Reply(reply);
            }
        }
        let header = message.first_chunk::<HEADER_LEN>().copied();
        let Ok(request) = Request::from_bytes(message, source, protocol) else {
            self.metrics.record(QueryOutcome::Malformed);
            let reply = header.and_then(|header| header_only(&header, RCODE_FORMERR));
            return reply.map_or(ResponderAction::Silence, ResponderAction::Reply);
        };
        // `screen` has rejected messages without exactly one question.
        let [query] = request.queries.queries() else { return ResponderAction::Silence };
        if request.version() > 0 {
            return self.reply(&request, &DnsResponse::error(ResponseCode::BADVERS), QueryOutcome::Refused);
        }
        if query.query_class() != DNSClass::IN {
            return self.reply(&request, &DnsResponse::error(ResponseCode::Refused), QueryOutcome::Refused);
        }
        match self.authoritative_response(query.original().name(), query.name(), query.query_type()) {
            Some((response, outcome)) => self.reply(&request, &response, outcome),
            None => self.forward(request),
        }
    }

    /// Builds the response to a question, if the view answers it. The records' `owner` is the name in the letter case
    /// of the query.
    fn authoritative_response(
        &self,
        owner: &Name,
        name: &LowerName,
        kind: RecordType,
    ) -> Option<(DnsResponse, QueryOutcome)> {
        let view = self.view.borrow().clone();
        let has_namespace = |namespace: &str| self.namespaces.contains(&view, namespace);
        // Truncating the generation to 32 bits is safe: the SOA serial only has to change with the data, and may wrap
        // (RFC 1982).
        let serial = view.generation as u32;
        let authoritative = |code, sections| DnsResponse { code, authoritative: true, sections };
        Some(match answer(&view, has_namespace, name, kind) {
            DnsAnswer::NotOurs => return None,
            DnsAnswer::Records(content) => {
                let sections = self.zone.positive_sections(owner, content, serial);
                (authoritative(ResponseCode::NoError, sections), QueryOutcome::Answered)
            }
            DnsAnswer::NoData => {
                (authoritative(ResponseCode::NoError, self.zone.negative(serial)), QueryOutcome::Nodata)
            }
            DnsAnswer::NxDomain => {
                let mut sections = self.zone.negative(serial);
                if !self.withdrawn.contains(name) {
                    sections.authorities.iter_mut().for_each(|soa| soa.ttl = 0);
                }
                (authoritative(ResponseCode::NXDomain, sections), QueryOutcome::Nxdomain)
            }
            DnsAnswer::Unavailable => {
                debug!(%name, "no virtual address: check that the cluster's VIP range is set and large enough");
                (DnsResponse::error(ResponseCode::ServFail), QueryOutcome::Failed)
            }
            DnsAnswer::Refused => (DnsResponse::error(ResponseCode::Refused), QueryOutcome::Refused),
        })
    }

    fn forward(&self, request: Request) -> ResponderAction {
        // Without RD the client wants only local data, and there is none for this name.
        if !request.metadata.recursion_desired || !self.forwarder.serves(request.src().ip()) {
            return self.reply(&request, &DnsResponse::error(ResponseCode::Refused), QueryOutcome::Refused);
        }
        let Some(permit) = self.forwarder.try_acquire_permit() else {
            return self.reply(&request, &DnsResponse::error(ResponseCode::ServFail), QueryOutcome::Failed);
        };
        let [query] = request.queries.queries() else { return ResponderAction::Silence };
        let question = Question {
            query: query.original().clone(),
            dnssec_ok: request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok),
            checking_disabled: request.metadata.checking_disabled,
        };
        ResponderAction::Forward(Box::new(PendingQuery { request, question, permit }))
    }

    /// Waits for an upstream server's answer, and relays it.
    pub(crate) async fn forward_query(&self, pending: PendingQuery) -> Option<Vec<u8>> {
        let PendingQuery { request, question, permit } = pending;
        let (response, outcome) = match self.forwarder.resolve(&question, &permit).await {
            Some(message) => (
                self.complete_cname_chain(self.relayed_response(&message, question.dnssec_ok), &question),
                QueryOutcome::Forwarded,
            ),
            None => (DnsResponse::error(ResponseCode::ServFail), QueryOutcome::Failed),
        };
        self.metrics.record(outcome);
        self.encode(&request, &response)
    }

    /// Returns an upstream server's answer without any records in our own zone. The AA and AD bits are dropped too:
    /// this server is not authoritative there and validated nothing. A positive answer also loses its authority and
    /// additional sections unless DO is set: they are most of a long response, and the client needs them only for
    /// DNSSEC validation.
    fn relayed_response(&self, message: &Message, dnssec_ok: bool) -> DnsResponse {
        let foreign = |records: &[Record]| -> Vec<Record> {
            records.iter().filter(|record| !self.zone.contains(&record.name)).cloned().collect()
        };
        let answers = foreign(&message.answers);
        let sections = if answers.is_empty() || dnssec_ok {
            Sections { answers, authorities: foreign(&message.authorities), additionals: foreign(&message.additionals) }
        } else {
            Sections { answers, ..Sections::default() }
        };
        DnsResponse { code: message.metadata.response_code, authoritative: false, sections }
    }

    /// If the upstream's CNAME chain ends in our zone, appends our records for the final name, which the upstream does
    /// not know. The final name decides the response code (RFC 6604 §3).
    fn complete_cname_chain(&self, mut response: DnsResponse, Question { query, .. }: &Question) -> DnsResponse {
        let answers = &response.sections.answers;
        let target = |name: &Name| {
            answers.iter().find_map(|record| match &record.data {
                RData::CNAME(target) if record.name == *name => Some(target.0.clone()),
                _ => None,
            })
        };
        // `take` bounds the walk in case the CNAMEs form a loop.
        let last = std::iter::successors(target(query.name()), target).take(answers.len()).last();
        let is_followed = !matches!(query.query_type(), RecordType::CNAME | RecordType::ANY);
        let last = last.filter(|last| is_followed && self.zone.contains(last));
        let Some((own, _)) =
            last.and_then(|last| self.authoritative_response(&last, &LowerName::new(&last), query.query_type()))
        else {
            return response;
        };
        response.sections.answers.extend(own.sections.answers);
        let sections = Sections { answers: response.sections.answers, ..own.sections };
        DnsResponse { code: own.code, authoritative: false, sections }
    }

    fn reply(&self, request: &Request, response: &DnsResponse, outcome: QueryOutcome) -> ResponderAction {
        self.metrics.record(outcome);
        self.encode(request, response).map_or(ResponderAction::Silence, ResponderAction::Reply)
    }

    /// Encodes a response. It is truncated, with TC set, if it is too large for the transport or the client, or if the
    /// client's network is over its rate limit.
    fn encode(&self, request: &Request, response: &DnsResponse) -> Option<Vec<u8>> {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.authoritative = response.authoritative;
        metadata.recursion_available = self.forwarder.serves(request.src().ip());
        metadata.response_code = response.code;
        let bytes = emit(request, metadata, &response.sections)?;
        let is_whole = request.protocol() != Protocol::Udp
            || self.rate_limit.admit(request.src().ip(), request.as_slice().len(), bytes.len());
        if is_whole {
            return Some(bytes);
        }
        self.metrics.record_limited();
        metadata.truncation = true;
        emit(request, metadata, &Sections::default())
    }
}

fn emit(request: &Request, metadata: Metadata, sections: &Sections) -> Option<Vec<u8>> {
    let edns = request.edns.as_ref().map(|asked| {
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_PAYLOAD_MAX).set_dnssec_ok(asked.flags().dnssec_ok);
        edns
    });
    let len_max = match request.protocol() {
        Protocol::Udp => request.max_payload().clamp(UDP_PAYLOAD_MIN, UDP_PAYLOAD_MAX),
        _ => u16::MAX,
    };
    let Sections { answers, authorities, additionals } = sections;
    let message = MessageResponseBuilder::new(&request.queries, edns.as_ref()).build(
        metadata,
        answers,
        authorities,
        std::iter::empty::<&Record>(),
        additionals,
    );
    let mut bytes = Vec::with_capacity(usize::from(UDP_PAYLOAD_MIN));
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(len_max);
    match message.destructive_emit(&mut encoder) {
        Ok(_) => Some(bytes),
        Err(error) => {
            debug!(%error, "response cannot be encoded");
            header_only(request.as_slice(), RCODE_SERVFAIL)
        }
    }
}
