//! The version of the rule format that a sidecar needs for a rule ([`FORM`](crate::rules::FORM)).
//!
//! A sidecar gets none of a service's routes if it is too old for one rule. So a field that older sidecars can ignore,
//! and then act as they always did, raises no version.

use super::{CALLED_PORT, CONDITIONS_MAX, HeaderChange, Match, PathMatch, PathRewrite, RouteAction, RouteRule, valid};
use crate::rules::text::TextMatch;

impl RouteRule {
    /// Returns the first version of the rule format that can express the rule.
    #[must_use]
    pub fn form(&self) -> u32 {
        let of_backends = self.backends().filter_map(|backend| backend.headers.as_deref());
        let changes = of_backends.clone().flat_map(|headers| [&headers.request, &headers.response]);
        let mut changes = changes.chain([&self.request_headers, &self.response_headers]);
        let redirected = match &self.action {
            RouteAction::Redirect(to) => to.host.as_ref(),
            RouteAction::Forward(_) | RouteAction::Respond(_) => None,
        };
        let since_6 = changes.any(|change: &HeaderChange| change.has_variables || change.count() > CONDITIONS_MAX)
            || self.host.iter().chain(redirected).any(|host| valid::host(host).is_err());
        let since_3 = self.fault.is_some()
            || !self.limits.is_empty()
            || self.authorizer.is_some()
            || matches!(self.action, RouteAction::Respond(_))
            || matches!(self.rewrite, Some(PathRewrite::Replace(_)))
            || self.backends().any(|backend| backend.subset.is_some() || backend.port == CALLED_PORT);
        let since_2 = self.host.is_some()
            || self.attempt_timeout.is_some()
            || self.retry.is_some()
            || self.cors.is_some()
            || !self.mirrors.is_empty()
            || of_backends.count() > 0;
        let own = required_version([(since_6, 6), (!self.processors.is_empty(), 5), (since_3, 3), (since_2, 2)]);
        let origins = self.cors.iter().flat_map(|cors| &cors.origins).map(TextMatch::form);
        let matches = self.matches.iter().chain(self.limits.iter().map(|limit| &limit.of)).map(Match::form);
        matches.chain(origins).fold(own, u32::max)
    }
}

impl Match {
    fn form(&self) -> u32 {
        let since_6 = self.headers.iter().chain(&self.without).any(|header| valid::header(&header.name).is_err());
        let since_3 = !self.without.is_empty()
            || self.port.is_some()
            || matches!(self.path, PathMatch::Start(_) | PathMatch::StartInAnyCase(_));
        let path = if let PathMatch::Regex(regex) = &self.path { regex.form() } else { 0 };
        let values = self.headers.iter().chain(&self.without).chain(&self.query).map(|one| one.value.form());
        values.fold(required_version([(since_6, 6), (since_3, 3)]).max(path), u32::max)
    }
}

/// Returns the first version whose flag is set, or 0. `versions` must be sorted newest first.
fn required_version<const N: usize>(versions: [(bool, u32); N]) -> u32 {
    versions.into_iter().find(|(is_needed, _)| *is_needed).map_or(0, |(_, version)| version)
}
