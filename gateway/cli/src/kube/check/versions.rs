//! Names the gateways and sidecars that are older than the last release, and so do not work beside this one.

use isthmus_api::{Problem, Problems, Proxies, Proxy};
use isthmus_model::LAST_RELEASE;
use serde_json::Value;

use super::{CheckFinding, error_finding, warning_finding};
use crate::CliError;
use crate::client::AdminClient;
use crate::kube::install::get_json;
use crate::table::printable;

/// How a gateway of the last release begins to name the older ones, also those that are off. Its API has no field for
/// their versions.
const WAITS_FOR: &str = "the new features of this version wait for ";
/// The time after which an attached sidecar has stated its version, if it is recent enough to do so.
const VERSION_STATED_WITHIN_MS: u64 = 30_000;
/// The most sidecars that are named.
const SIDECARS_MAX: usize = 20;

/// Returns the findings about versions. An error forbids an upgrade. A gateway that is upgraded already reports them
/// among its problems.
pub(super) async fn find_outdated(gateway: &AdminClient) -> Result<Vec<CheckFinding>, CliError> {
    // Not read as `Status`: an older gateway's answer lacks some of its fields.
    let status: Value = gateway.get("/v1/status").await?;
    let version = status["version"].as_str().unwrap_or_default();
    if is_before_last_release(version) {
        return Ok(vec![outdated(&format!("this cluster's gateway, which runs {version}"))]);
    }
    if status["applies_direct_policies"] == true {
        return Ok(Vec::new());
    }

    let Problems { problems, .. } = get_json(gateway, "/v1/problems").await?;
    let Proxies { proxies, silent_gateways, .. } = get_json(gateway, "/v1/proxies").await?;
    let gateways = problems.iter().find_map(outdated_gateways).map(|names| {
        let mut finding = outdated(&format!("the gateways {names}"));
        finding.remedy.push_str(". A gateway that has never answered is named too, whatever its version");
        finding
    });
    let sidecars = outdated_sidecars(&proxies).map(|names| outdated(&names));
    let mut findings = Vec::from_iter(gateways.into_iter().chain(sidecars));
    if status["clusters"]["unknown"].as_u64() > Some(0) || !silent_gateways.is_empty() {
        let what = "some gateways have not answered yet, so their versions and sidecars are not checked";
        findings.push(warning_finding(what, "check again in a minute, and see `isthmus cluster list`"));
    }
    Ok(findings)
}

/// Returns the finding for gateways that cannot be asked, if the tag of their `image` shows that they are too old.
pub(super) fn find_outdated_image(image: &str) -> Option<CheckFinding> {
    let (_, tag) = image.split('@').next()?.rsplit_once(':')?;
    is_before_last_release(tag).then(|| outdated(&format!("the gateways' image {image}")))
}

fn outdated(names: &str) -> CheckFinding {
    error_finding(
        printable(&format!("older than {LAST_RELEASE}, and refused by this version: {names}")),
        format!("upgrade to {LAST_RELEASE} first, with that version's `isthmus`: see docs/how-to/upgrade.md"),
    )
}

fn is_before_last_release(version: &str) -> bool {
    let numbers = |version: &str| -> Option<[u32; 3]> {
        let parts: Option<Vec<u32>> = version.split('.').map(|part| part.parse().ok()).collect();
        parts?.try_into().ok()
    };
    numbers(version).is_some_and(|version| Some(version) < numbers(LAST_RELEASE))
}

fn outdated_gateways(problem: &Problem) -> Option<&str> {
    let (names, _) = problem.reason.strip_prefix(WAITS_FOR)?.split_once(':')?;
    Some(names)
}

fn outdated_sidecars(sidecars: &[Proxy]) -> Option<String> {
    let is_outdated = |sidecar: &&Proxy| match &sidecar.version {
        Some(version) => is_before_last_release(version),
        None => sidecar.attached_for_ms > VERSION_STATED_WITHIN_MS,
    };
    let mut outdated = sidecars.iter().filter(is_outdated);
    let named = outdated.by_ref().take(SIDECARS_MAX).map(|one| format!("{} at {}", one.workload, one.address));
    let named = Vec::from_iter(named).join(", ");
    match outdated.count() {
        _ if named.is_empty() => None,
        0 => Some(format!("the sidecars of {named}")),
        further => Some(format!("the sidecars of {named}, and {further} more")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_version_number_below_the_last_release_is_outdated() {
        for (image, is_outdated) in [
            ("registry.example:5000/isthmus:0.4.0", true),
            ("isthmus:0.4.12@sha256:00", true),
            ("isthmus:0.5.0", false),
            ("isthmus:0.10.0", false),
            ("isthmus:latest", false),
            ("registry.example:5000/isthmus", false),
        ] {
            assert_eq!(find_outdated_image(image).is_some(), is_outdated, "{image}");
        }
    }

    #[test]
    fn gateways_are_read_from_the_notice_of_the_last_release() {
        let notice = "the new features of this version wait for shop/gw-1, eu/gw-2: an upgrade is half done. Start …";
        let problem = |reason| Problem::about("upgrade".to_owned(), "notice", reason);
        assert_eq!(outdated_gateways(&problem(notice)), Some("shop/gw-1, eu/gw-2"));
        assert_eq!(outdated_gateways(&problem("there is no quorum: start the voters")), None);
    }

    #[test]
    fn sidecar_without_a_version_is_outdated_unless_it_has_just_attached() {
        let sidecar = |workload: &str, version: Option<&str>, attached_for_ms: u64| -> Proxy {
            let row = json!({ "workload": workload, "address": "10.0.0.1", "version": version, "attached_for_ms": attached_for_ms });
            serde_json::from_value(row).expect("a sidecar")
        };
        let current = [sidecar("shop/current", Some(LAST_RELEASE), 60_000), sidecar("shop/new", None, 5)];
        assert_eq!(outdated_sidecars(&current), None);

        let old = [sidecar("shop/a", Some("0.4.0"), 5), sidecar("shop/b", None, 60_000)];
        assert_eq!(outdated_sidecars(&old).expect("both"), "the sidecars of shop/a at 10.0.0.1, shop/b at 10.0.0.1");
    }
}
