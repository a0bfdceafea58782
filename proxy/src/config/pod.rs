//! Parses the settings that sidecar injection passes to a pod's sidecar.

use std::net::{AddrParseError, IpAddr};

use isthmus_settings::section::{ConfigSection, number, text};

use crate::app_health::AppHealthCheck;
use crate::net::redirect_check::RedirectTest;
use crate::status::ApplicationMetrics;

/// Parses the kubelet's comma-separated list of pod IPs, and returns the address whose IP family differs from `own`.
pub(super) fn other_family_address(all: &str, own: Option<IpAddr>) -> Result<Option<IpAddr>, AddrParseError> {
    let all = all.split(',').map(str::parse).collect::<Result<Vec<IpAddr>, _>>()?;
    Ok(all.into_iter().find(|address| own.is_some_and(|own| own.is_ipv4() != address.is_ipv4())))
}

pub(super) fn read_health_check(section: &mut ConfigSection<'_>) -> Option<AppHealthCheck> {
    let port = section.required("port", number);
    let path = section.value("path", text);
    let grpc = section.value("grpc", text);
    let headers = section.pairs("headers");
    Some(AppHealthCheck { port: port?, path, grpc, headers })
}

pub(super) fn read_application_metrics(section: &mut ConfigSection<'_>) -> Option<ApplicationMetrics> {
    let port = section.required("port", number);
    let path = section.required("path", text);
    Some(ApplicationMetrics { port: port?, path: path? })
}

pub(super) fn read_redirect_test(section: &mut ConfigSection<'_>) -> Option<RedirectTest> {
    let to = section.required("to", text);
    let required = section.required("required", str::parse);
    Some(RedirectTest { to: to?, required: required? })
}
