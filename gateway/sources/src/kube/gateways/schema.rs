//! The fields of Gateways, ListenerSets and GatewayClasses that this reader knows: those of the Gateway API 1.0 to 1.7.

use serde_json::Value;

/// The known fields of a mapping, or of each mapping in a list.
pub(super) struct Schema {
    /// The fields whose values are not examined, with spaces between them.
    plain: &'static str,
    nested: &'static [(&'static str, Schema)],
}

const fn flat(plain: &'static str) -> Schema {
    Schema { plain, nested: &[] }
}

const REFERENCE: Schema = flat("group kind name namespace");
const SELECTOR: Schema = Schema { plain: "matchLabels", nested: &[("matchExpressions", flat("key operator values"))] };
const NAMESPACES: Schema = Schema { plain: "from", nested: &[("selector", SELECTOR)] };
const VALIDATION: Schema = Schema { plain: "mode", nested: &[("caCertificateRefs", REFERENCE)] };
const PORT_TLS: Schema = Schema { plain: "", nested: &[("validation", VALIDATION)] };
const LISTENER_TLS: Schema =
    Schema { plain: "mode options", nested: &[("certificateRefs", REFERENCE), ("frontendValidation", VALIDATION)] };

/// A manifest of any of these kinds.
pub(super) const MANIFEST: Schema = flat("apiVersion kind metadata spec status");
/// The `spec` of a Gateway, without the parts below.
pub(super) const GATEWAY: Schema =
    flat("addresses allowedListeners backendTLS defaultScope gatewayClassName infrastructure listeners tls");
/// The `spec` of a ListenerSet, without its listeners.
pub(super) const LISTENER_SET: Schema = Schema { plain: "listeners", nested: &[("parentRef", REFERENCE)] };
/// The `spec` of a GatewayClass.
pub(super) const CLASS: Schema =
    Schema { plain: "controllerName description", nested: &[("parametersRef", REFERENCE)] };

pub(super) const ADDRESS: Schema = flat("routability type value");
pub(super) const INFRASTRUCTURE: Schema =
    Schema { plain: "annotations labels", nested: &[("parametersRef", REFERENCE)] };
pub(super) const ALLOWED_LISTENERS: Schema = Schema { plain: "", nested: &[("namespaces", NAMESPACES)] };
pub(super) const GATEWAY_TLS: Schema = Schema {
    plain: "backend",
    nested: &[(
        "frontend",
        Schema {
            plain: "",
            nested: &[("default", PORT_TLS), ("perPort", Schema { plain: "port", nested: &[("tls", PORT_TLS)] })],
        },
    )],
};
pub(super) const LISTENER: Schema = Schema {
    plain: "hostname name port protocol",
    nested: &[
        ("allowedRoutes", Schema { plain: "", nested: &[("kinds", flat("group kind")), ("namespaces", NAMESPACES)] }),
        ("filters", flat("requests")),
        ("tls", LISTENER_TLS),
    ],
};

impl Schema {
    /// Returns a message about the first field of `value` that is not known. `path` leads to `value`, and is empty or
    /// ends with a dot.
    pub(super) fn find_unknown(&self, path: &str, value: &Value) -> Option<String> {
        if let Value::Array(items) = value {
            return items.iter().find_map(|item| self.find_unknown(path, item));
        }
        let mut fields = value.as_object()?.iter().filter(|(_, inner)| !inner.is_null());
        fields.find_map(|(name, inner)| match self.nested.iter().find(|(known, _)| known == name) {
            Some((_, shape)) => shape.find_unknown(&format!("{path}{name}."), inner),
            None if self.plain.split_whitespace().any(|known| known == name) => None,
            None => Some(format!("field {path}{name} is not known")),
        })
    }
}
