//! Conversion of redirects.

use isthmus_model::rules::http::{Redirect, RedirectPort, Scheme, valid};

use super::{checked, rewrite, rewrite_of};
use crate::error::WireError;
use crate::{control, field};

pub(super) fn encode(redirect: &Redirect) -> control::HttpRedirect {
    let scheme = match redirect.scheme {
        None => control::HttpScheme::AsCalled,
        Some(Scheme::Http) => control::HttpScheme::Http,
        Some(Scheme::Https) => control::HttpScheme::Https,
    };
    control::HttpRedirect {
        scheme: scheme.into(),
        host: redirect.host.clone().unwrap_or_default(),
        port: redirect.port.map_or(0, u32::from),
        path: redirect.path.as_ref().map(rewrite_of),
        status: redirect.status.into(),
        derived_port: i32::from(match redirect.derived_port {
            RedirectPort::SchemeOrListener => control::RedirectPort::SchemeOrListener,
            RedirectPort::Listener => control::RedirectPort::Listener,
            RedirectPort::Scheme => control::RedirectPort::Scheme,
            RedirectPort::Host => control::RedirectPort::Host,
        }),
    }
}

pub(super) fn decode(record: &control::HttpRedirect) -> Result<Redirect, WireError> {
    const SCHEME: &str = "services.routes.rules.redirect.scheme";
    const STATUS: &str = "services.routes.rules.redirect.status";
    let scheme = match control::HttpScheme::try_from(record.scheme) {
        Ok(control::HttpScheme::AsCalled) => None,
        Ok(control::HttpScheme::Http) => Some(Scheme::Http),
        Ok(control::HttpScheme::Https) => Some(Scheme::Https),
        Err(_) => {
            let value = record.scheme.into();
            let limit = i32::from(control::HttpScheme::Https).into();
            return Err(WireError::OutOfRange { field: SCHEME, value, limit });
        }
    };
    let host = Some(&record.host).filter(|host| !host.is_empty());
    if let Some(host) = host {
        checked("services.routes.rules.redirect.host", valid::authority(host))?;
    }
    let port = field::port("services.routes.rules.redirect.port", record.port)?;
    let status = field::port(STATUS, record.status)?;
    checked(STATUS, valid::status(status))?;
    let path = record.path.as_ref().map(|to| rewrite("services.routes.rules.redirect.path", to)).transpose()?;
    let derived_port = match record.derived_port() {
        control::RedirectPort::SchemeOrListener => RedirectPort::SchemeOrListener,
        control::RedirectPort::Listener => RedirectPort::Listener,
        control::RedirectPort::Scheme => RedirectPort::Scheme,
        control::RedirectPort::Host => RedirectPort::Host,
    };
    Ok(Redirect { scheme, host: host.cloned(), port: (port != 0).then_some(port), derived_port, path, status })
}
