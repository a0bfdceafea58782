//! `declare`: the federation's credentials, export rules, keepers and administrators.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_model::name::ClusterName;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::command::ExportScope;
use isthmus_model::registry::credential::Credential;
use isthmus_model::registry::declaration::Declaration;
use isthmus_model::registry::token::{ClusterRole, CredentialTerms};
use isthmus_settings::section::ConfigSection;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::duration;
use crate::read::{boolean, within};

/// The default time for which a cluster's former gateways must be offline before its credential admits it again.
/// Restarting all gateways of a cluster takes less.
pub const SILENCE_DEFAULT: Duration = Duration::from_secs(300);
const SILENCE_MIN: Duration = Duration::from_secs(5);
const SILENCE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// The maximum size of a declaration as JSON, which must fit in one registry command of 64 KiB. A credential takes
/// about 260 bytes.
const BYTES_MAX: usize = 60 << 10;

/// A declaration, which serializes to the shape of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declare(pub Declaration);

impl Serialize for Declare {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Declaration { credentials, export_rules, keepers, administrators } = &self.0;
        let rules = export_rules.as_ref().map(|rules| {
            rules.iter().map(|(scope, clusters)| json!({ "scope": scope, "clusters": clusters })).collect::<Value>()
        });
        let lists = [
            (
                "credentials",
                json!(credentials.as_ref().map(|all| all.iter().map(credential_to_json).collect::<Value>())),
            ),
            ("export_rules", json!(rules)),
            ("keepers", json!(keepers)),
            ("administrators", json!(administrators)),
        ];
        serializer.collect_map(lists.into_iter().filter(|(_, list)| !list.is_null()))
    }
}

/// Returns a credential's entry in `declare.credentials`.
#[must_use]
pub fn credential_to_json(Credential { cluster, fingerprint, role, terms }: &Credential) -> Value {
    let administrator = terms.administrator;
    let silence = duration::format(Duration::from_secs(terms.silence_secs));
    json!({ "cluster": cluster, "fingerprint": fingerprint, "role": role, "administrator": administrator, "silence": silence })
}

/// Parses a credential's `silence`: how long the cluster's former gateways must have been offline.
///
/// # Errors
/// If `text` is not a duration, or is out of bounds.
pub fn parse_silence_timeout(text: &str) -> Result<Duration, String> {
    within(SILENCE_MIN, SILENCE_MAX)(text)
}

pub(super) fn read(section: &mut ConfigSection<'_>) -> Option<Declare> {
    let line = section.line();
    let has_credentials = section.has("credentials");
    let has_rules = section.has("export_rules");
    let credentials: Vec<_> =
        section.sections("credentials", NODES_MAX, read_credential).into_iter().flatten().collect();
    let ids: BTreeSet<_> = credentials.iter().map(|credential| &credential.fingerprint.id).collect();
    if ids.len() < credentials.len() {
        section.report(line, "`declare.credentials` has a fingerprint twice: keep one".to_owned());
    }
    let mut rules = BTreeMap::new();
    for (scope, clusters) in section.sections("export_rules", usize::MAX, read_export_rule).into_iter().flatten() {
        if rules.insert(scope.clone(), clusters).is_some() {
            section.report(line, format!("`declare.export_rules` has {scope} twice: keep one"));
        }
    }
    section.refuse_empty_list("administrators");
    let declaration = Declaration {
        credentials: has_credentials.then_some(credentials),
        export_rules: has_rules.then_some(rules),
        keepers: read_clusters(section, "keepers"),
        administrators: read_clusters(section, "administrators"),
    };
    let bytes = json!(declaration).to_string().len();
    if bytes > BYTES_MAX {
        section.report(line, format!("`declare` has {bytes} bytes, limit {BYTES_MAX}: manage a list by CLI instead"));
    }
    Some(Declare(declaration))
}

fn read_clusters(section: &mut ConfigSection<'_>, name: &'static str) -> Option<BTreeSet<ClusterName>> {
    Some(section.list(name, NODES_MAX, str::parse)?.into_iter().map(|cluster| cluster.value).collect())
}

fn read_credential(section: &mut ConfigSection<'_>) -> Option<Credential> {
    let cluster = section.required("cluster", str::parse);
    let fingerprint = section.required("fingerprint", str::parse);
    let role = section.value("role", str::parse).unwrap_or(ClusterRole::Guest);
    let administrator = section.value("administrator", boolean).unwrap_or(false);
    let silence_secs = section.value("silence", parse_silence_timeout).unwrap_or(SILENCE_DEFAULT).as_secs();
    Some(Credential {
        cluster: cluster?,
        fingerprint: fingerprint?,
        role,
        terms: CredentialTerms { administrator, silence_secs },
    })
}

fn read_export_rule(section: &mut ConfigSection<'_>) -> Option<(ExportScope, BTreeSet<ClusterName>)> {
    let scope = section.required("scope", str::parse);
    section.refuse_empty_list("clusters");
    if !section.has("clusters") {
        section.report(section.line(), "`declare.export_rules.clusters` is missing".to_owned());
    }
    scope.zip(read_clusters(section, "clusters"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::GatewayConfig;

    fn parse(extra: &str) -> Result<GatewayConfig, String> {
        let fingerprint = format!("0000000000000001.{0}.{0}", "ab".repeat(32));
        let text = format!("federation: acme.mesh\ncluster: a\nlocality: r\ndata_dir: d\nmanifests: m\n{extra}");
        let parsed = GatewayConfig::parse(&text.replace("FINGERPRINT", &fingerprint), Path::new("/etc"));
        parsed.map_err(|problems| problems[0].message.clone())
    }

    #[test]
    fn declare_section_round_trips_through_display_and_parse() {
        for extra in [
            "declare: {credentials: [{cluster: b, fingerprint: FINGERPRINT, role: keeper, silence: 90s}]}",
            "declare: {credentials: [], keepers: [], export_rules: []}\njoin: {peers: [gw.example.com, 10.0.0.1:443]}",
            "declare: {administrators: [a, b], export_rules: [{scope: shop/cards, clusters: [b]}]}",
        ] {
            let config = parse(extra).expect(extra);
            assert_eq!(GatewayConfig::parse(&config.to_string(), Path::new("/")), Ok(config));
        }
    }

    #[test]
    fn ambiguous_or_invalid_declare_lists_are_refused() {
        for (extra, why) in [
            ("declare: {export_rules: [{scope: shop, clusters: []}]}", "is empty"),
            ("declare: {export_rules: [{scope: shop}]}", "is missing"),
            ("declare: {export_rules: [{scope: a, clusters: [a]}, {scope: a, clusters: [b]}]}", "has a twice"),
            ("declare: {administrators: []}", "is empty"),
            ("declare: {credentials: [{cluster: b, fingerprint: isthmus1.secret}]}", "the credential itself is secret"),
            ("declare: {credentials: [{cluster: b, fingerprint: FINGERPRINT, silence: 1s}]}", "out of bounds"),
        ] {
            let message = parse(extra).expect_err(extra);
            assert!(message.contains(why) && !message.contains("isthmus1."), "{message}");
        }
    }
}
