//! The configuration fields that prove the workload's identity: a token, the sidecar's Unix user, or a service account.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use isthmus_identity::BearerToken;
use isthmus_model::name::TrustDomain;
use isthmus_model::value::digest::Digest;
use isthmus_settings::limits::SOCKET_PATH_BYTES_MAX;
use isthmus_settings::section::{ConfigSection, read_text, text};
use isthmus_settings::tree::Located;

use super::Quoted;
use crate::agent::BootstrapAuth;

/// The most gateways allowed.
const GATEWAYS_MAX: usize = 16;
/// The fields that each select a way to authenticate the workload. Exactly one must be set.
const WAYS: [&str; 4] = ["token", "token_file", "gateway_socket", "service_account"];
/// The fields that a token already contains.
const NAMES: [&str; 2] = ["federation", "cluster"];

/// The token's source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenSource {
    /// From the configuration itself.
    Inline,
    /// From a file.
    File(PathBuf),
}

/// The workload's identity and its gateways.
pub(super) struct Introduced {
    pub(super) trust_domain: TrustDomain,
    pub(super) introduction: BootstrapAuth,
    pub(super) token_source: Option<TokenSource>,
}

pub(super) fn read(top: &mut ConfigSection<'_>, config_dir: &Path) -> Option<Introduced> {
    let ways = WAYS.into_iter().filter(|way| top.has(way)).count();
    let has_token = top.has("token") || top.has("token_file");
    let inline = |text: &str| text.parse().map(|token| (token, TokenSource::Inline));
    let token = top.value("token", inline).or(top.value("token_file", |file| token_file(&config_dir.join(file))));
    let socket = top.value("gateway_socket", absolute);
    let account = top.optional_section("service_account", read_service_account);
    top.refuse_empty_list("gateways");
    let gateways = top.list("gateways", GATEWAYS_MAX, str::parse::<SocketAddr>);
    if has_token {
        for name in NAMES {
            let _: Option<()> = top.value(name, |_| Err("the token says it already: leave it out"));
        }
    }
    let [federation, cluster] = NAMES;
    let names = if ways == 1 && !has_token {
        (top.required(federation, str::parse), top.required(cluster, str::parse))
    } else {
        (top.value(federation, str::parse), top.value(cluster, str::parse))
    };
    if ways != 1 {
        let problem = if ways == 0 {
            "no token: set token_file to a file with the output of `isthmus token create --workload …`, \
             or gateway_socket to the control socket of this machine's gateway"
        } else {
            "more than one of token, token_file, gateway_socket and service_account: keep one"
        };
        top.report(top.line(), problem.to_owned());
        return None;
    }
    if let Some((token, source)) = token {
        return by_token(top, token, source, gateways);
    }
    let has_socket = socket.is_some();
    let introduction = socket.map(|socket| BootstrapAuth::User { socket }).or(account)?;
    if let Some(first) = gateways.iter().flatten().next().filter(|_| has_socket) {
        let problem = "`gateways`: not with gateway_socket: only the gateway of this machine knows its users";
        top.report(first.line, problem.to_owned());
    }
    let trust_domain = TrustDomain { federation: names.0?, cluster: names.1? };
    Some(Introduced { trust_domain, introduction, token_source: None })
}

/// Reads the section `read_service_account`, for a Kubernetes pod.
fn read_service_account(section: &mut ConfigSection<'_>) -> Option<BootstrapAuth> {
    let token_file = section.required("token_file", text);
    let root = section.required("root", |text| Digest::try_from(text.to_owned()));
    let gateway = section.required("gateway", text);
    Some(BootstrapAuth::ServiceAccount { token_file: token_file?.into(), root: root?, gateway: gateway? })
}

/// Parses a Unix socket's path, which must be absolute and short enough for the system.
pub(super) fn absolute(text: &str) -> Result<PathBuf, String> {
    let socket = PathBuf::from(text);
    if !socket.is_absolute() {
        return Err("set an absolute path: others are told it too".to_owned());
    }
    if text.len() > SOCKET_PATH_BYTES_MAX {
        return Err(format!("a socket's path must be at most {SOCKET_PATH_BYTES_MAX} bytes"));
    }
    Ok(socket)
}

fn token_file(file: &Path) -> Result<(BearerToken, TokenSource), String> {
    let named = |reason: &dyn fmt::Display| format!("{}: {reason}", file.display());
    let text = read_text(file).map_err(|problem| named(&problem.message))?;
    let token = text.parse().map_err(|error| named(&error))?;
    Ok((token, TokenSource::File(file.to_owned())))
}

fn by_token(
    top: &mut ConfigSection<'_>,
    token: BearerToken,
    source: TokenSource,
    gateways: Option<Vec<Located<SocketAddr>>>,
) -> Option<Introduced> {
    if gateways.is_none() && token.addresses().next().is_none() {
        let problem = "no gateways: list the control ports (15012) of the cluster's gateways";
        top.report(top.line(), problem.to_owned());
    }
    let listed = gateways.map(|gateways| gateways.into_iter().map(|gateway| gateway.value).collect());
    let gateways = listed.unwrap_or_else(|| token.addresses().collect());
    let Some(cluster) = &token.cluster else {
        let problem = "the token names no cluster: it is not a workload token of `isthmus token create --workload …`";
        top.report(top.line(), problem.to_owned());
        return None;
    };
    let trust_domain = token.federation.trust_domain(cluster);
    Some(Introduced {
        trust_domain,
        introduction: BootstrapAuth::Token { token, gateways },
        token_source: Some(source),
    })
}

/// Writes these fields as YAML, without the token's secret.
pub(super) fn write(
    f: &mut fmt::Formatter<'_>,
    trust_domain: &TrustDomain,
    introduction: &BootstrapAuth,
    source: Option<&TokenSource>,
) -> fmt::Result {
    let TrustDomain { federation, cluster } = trust_domain;
    match introduction {
        BootstrapAuth::Token { token, gateways } => {
            writeln!(f, "# token {} for cluster {cluster} of {federation}", token.id)?;
            match source {
                Some(TokenSource::File(path)) => writeln!(f, "token_file: {}", path.display())?,
                _ => writeln!(f, "token: (not shown)")?,
            }
            writeln!(f, "gateways:")?;
            gateways.iter().try_for_each(|gateway| writeln!(f, "  - {}", Quoted(gateway)))
        }
        BootstrapAuth::ServiceAccount { token_file, root, gateway } => {
            writeln!(f, "service_account: {{token_file: {token_file:?}, root: {root}, gateway: {gateway:?}}}")?;
            writeln!(f, "federation: {}", Quoted(federation))?;
            writeln!(f, "cluster: {}", Quoted(cluster))
        }
        BootstrapAuth::User { socket } => {
            writeln!(f, "gateway_socket: {socket:?}")?;
            writeln!(f, "federation: {}", Quoted(federation))?;
            writeln!(f, "cluster: {}", Quoted(cluster))
        }
    }
}
