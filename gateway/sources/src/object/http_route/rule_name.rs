//! The names of routes' rules in metrics and logs: `namespace/route#rule`.

use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::telemetry::{OPERATION_LEN_MAX, is_operation_name};

/// The longest name of a rule within its route, in bytes. It leaves half of the whole name to the route.
const OWN_NAME_LEN_MAX: usize = OPERATION_LEN_MAX / 2;

/// Returns the name of a rule of `route`. A rule without a usable `own` name is named by its position, from 0 as in
/// Istio. A long name of the route is cut.
pub(crate) fn rule_name(route: &NamespacedName, own: Option<&str>, position: usize) -> Arc<str> {
    let own = own.filter(|own| (1..=OWN_NAME_LEN_MAX).contains(&own.len()) && is_operation_name(own));
    let rule = own.map_or_else(|| position.to_string(), str::to_owned);
    let room = OPERATION_LEN_MAX - rule.len() - 1;
    format!("{:.room$}#{rule}", route.to_string()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_is_named_by_its_route_and_its_own_name_or_position() {
        let route = |name: &str| NamespacedName { namespace: "shop".parse().expect("valid"), name: name.to_owned() };
        assert_eq!(&*rule_name(&route("reviews"), Some("checkout"), 3), "shop/reviews#checkout");
        for own in [None, Some(""), Some("a \"b\""), Some("a".repeat(100).as_str())] {
            assert_eq!(&*rule_name(&route("reviews"), own, 3), "shop/reviews#3");
        }
        let long = rule_name(&route(&"r".repeat(253)), Some("checkout"), 0);
        assert!(is_operation_name(&long) && long.ends_with("r#checkout"), "{long}");
    }
}
