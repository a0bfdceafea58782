//! The filter language of Istio's `Telemetry` objects: the part of CEL that access logs need.
//!
//! ```text
//! response.code >= 500 || (request.url_path.startsWith("/api") && request.duration > duration("1s"))
//! ```

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::LoggedRequest;

/// The longest expression, in bytes.
pub const EXPRESSION_LEN_MAX: usize = 1_024;
/// Maximum nesting depth of parentheses and negations.
const DEPTH_MAX: usize = 16;

/// A condition about a finished request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expression {
    text: Arc<str>,
    root: ExpressionNode,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ExpressionNode {
    All(Vec<ExpressionNode>),
    Any(Vec<ExpressionNode>),
    Not(Box<ExpressionNode>),
    Number(RequestAttribute, ComparisonOperator, u64),
    Text(RequestAttribute, TextTest, String),
    MutualTls,
}

/// A request attribute that an expression can test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestAttribute {
    /// The status; 0 if no response began.
    Code,
    /// The number of the gRPC status. Other requests match no comparison.
    GrpcStatus,
    /// The time until the last byte.
    Duration,
    /// The method.
    Method,
    /// The host.
    Host,
    /// The path without its query.
    Path,
    /// Whether the connection used mutual TLS.
    MutualTls,
}

impl RequestAttribute {
    const ALL: [(&'static str, Self); 7] = [
        ("response.code", Self::Code),
        ("response.grpc_status", Self::GrpcStatus),
        ("request.duration", Self::Duration),
        ("request.method", Self::Method),
        ("request.host", Self::Host),
        ("request.url_path", Self::Path),
        ("connection.mtls", Self::MutualTls),
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ComparisonOperator {
    Equal,
    NotEqual,
    AtLeast,
    AtMost,
    Above,
    Below,
}

impl ComparisonOperator {
    /// Longer operators come first, because shorter ones are their prefixes.
    const ALL: [(&'static str, Self); 6] = [
        ("==", Self::Equal),
        ("!=", Self::NotEqual),
        (">=", Self::AtLeast),
        ("<=", Self::AtMost),
        (">", Self::Above),
        ("<", Self::Below),
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TextTest {
    Is,
    IsNot,
    StartsWith,
    EndsWith,
    Contains,
}

/// The reason why an expression cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    /// The expression is too long.
    #[error("an expression has at most {EXPRESSION_LEN_MAX} bytes")]
    TooLong,
    /// The expression is nested too deeply.
    #[error("more than {DEPTH_MAX} parentheses and negations are within each other")]
    TooDeep,
    /// A syntax error.
    #[error("expected {expected} before {rest:?}")]
    Unexpected {
        /// The tokens that are valid at this position.
        expected: &'static str,
        /// The input at this position, up to 40 characters.
        rest: String,
    },
}

impl Expression {
    /// Whether the expression is true for a request.
    #[must_use]
    pub fn matches(&self, request: &LoggedRequest<'_>) -> bool {
        self.root.matches(request)
    }
}

impl fmt::Display for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for Expression {
    type Err = ExpressionError;

    fn from_str(text: &str) -> Result<Self, ExpressionError> {
        if text.len() > EXPRESSION_LEN_MAX {
            return Err(ExpressionError::TooLong);
        }
        let mut parser = Parser { rest: text, depth: 0 };
        let root = parser.parse_or()?;
        parser.skip_blanks();
        if !parser.rest.is_empty() {
            return Err(parser.expected("&&, || or the end"));
        }
        Ok(Self { text: text.into(), root })
    }
}

impl ExpressionNode {
    fn matches(&self, request: &LoggedRequest<'_>) -> bool {
        match self {
            Self::All(nodes) => nodes.iter().all(|node| node.matches(request)),
            Self::Any(nodes) => nodes.iter().any(|node| node.matches(request)),
            Self::Not(node) => !node.matches(request),
            Self::MutualTls => request.is_mutual_tls,
            Self::Number(property, comparison, wanted) => {
                let number = match (property, request.grpc_status) {
                    (RequestAttribute::Code, _) => request.code.into(),
                    (RequestAttribute::GrpcStatus, Some(status)) => status.into(),
                    (RequestAttribute::GrpcStatus, None) => return false,
                    _ => request.milliseconds,
                };
                match comparison {
                    ComparisonOperator::Equal => number == *wanted,
                    ComparisonOperator::NotEqual => number != *wanted,
                    ComparisonOperator::AtLeast => number >= *wanted,
                    ComparisonOperator::AtMost => number <= *wanted,
                    ComparisonOperator::Above => number > *wanted,
                    ComparisonOperator::Below => number < *wanted,
                }
            }
            Self::Text(property, test, wanted) => {
                let text = match property {
                    RequestAttribute::Method => request.method,
                    RequestAttribute::Host => request.host,
                    _ => request.path,
                };
                match test {
                    TextTest::Is => text == wanted,
                    TextTest::IsNot => text != wanted,
                    TextTest::StartsWith => text.starts_with(wanted),
                    TextTest::EndsWith => text.ends_with(wanted),
                    TextTest::Contains => text.contains(wanted),
                }
            }
        }
    }
}

/// A recursive-descent parser. Each method consumes the construct that it is named after.
struct Parser<'a> {
    rest: &'a str,
    depth: usize,
}

impl<'a> Parser<'a> {
    fn skip_blanks(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn takes(&mut self, token: &str) -> bool {
        self.skip_blanks();
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn take(&mut self, token: &str, expected: &'static str) -> Result<(), ExpressionError> {
        if self.takes(token) { Ok(()) } else { Err(self.expected(expected)) }
    }

    fn expected(&self, expected: &'static str) -> ExpressionError {
        ExpressionError::Unexpected { expected, rest: self.rest.trim_start().chars().take(40).collect() }
    }

    fn parse_or(&mut self) -> Result<ExpressionNode, ExpressionError> {
        let mut nodes = vec![self.parse_and()?];
        while self.takes("||") {
            nodes.push(self.parse_and()?);
        }
        Ok(if nodes.len() == 1 { nodes.remove(0) } else { ExpressionNode::Any(nodes) })
    }

    fn parse_and(&mut self) -> Result<ExpressionNode, ExpressionError> {
        let mut nodes = vec![self.parse_unary()?];
        while self.takes("&&") {
            nodes.push(self.parse_unary()?);
        }
        Ok(if nodes.len() == 1 { nodes.remove(0) } else { ExpressionNode::All(nodes) })
    }

    fn parse_unary(&mut self) -> Result<ExpressionNode, ExpressionError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(ExpressionError::TooDeep);
        }
        let node = if self.takes("!") {
            ExpressionNode::Not(Box::new(self.parse_unary()?))
        } else if self.takes("(") {
            let node = self.parse_or()?;
            self.take(")", ")")?;
            node
        } else {
            self.parse_condition()?
        };
        self.depth -= 1;
        Ok(node)
    }

    fn parse_condition(&mut self) -> Result<ExpressionNode, ExpressionError> {
        const PROPERTIES: &str = "response.code, response.grpc_status, request.duration, request.method, request.host, \
             request.url_path or connection.mtls";
        self.skip_blanks();
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let known = RequestAttribute::ALL
            .into_iter()
            .find(|(name, _)| self.rest.strip_prefix(name).is_some_and(|rest| !rest.starts_with(is_name)));
        let Some((name, property)) = known else { return Err(self.expected(PROPERTIES)) };
        self.rest = &self.rest[name.len()..];
        match property {
            RequestAttribute::Code | RequestAttribute::GrpcStatus => {
                let comparison = self.parse_operator()?;
                Ok(ExpressionNode::Number(property, comparison, self.number()?))
            }
            RequestAttribute::Duration => {
                let comparison = self.parse_operator()?;
                Ok(ExpressionNode::Number(property, comparison, self.duration()?))
            }
            RequestAttribute::Method | RequestAttribute::Host | RequestAttribute::Path => {
                self.parse_text_test(property)
            }
            RequestAttribute::MutualTls => self.parse_mtls_test(),
        }
    }

    fn parse_operator(&mut self) -> Result<ComparisonOperator, ExpressionError> {
        let found = ComparisonOperator::ALL.into_iter().find(|(sign, _)| self.takes(sign));
        found.map(|(_, comparison)| comparison).ok_or_else(|| self.expected("==, !=, <, <=, > or >="))
    }

    fn number(&mut self) -> Result<u64, ExpressionError> {
        self.skip_blanks();
        let end = self.rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(self.rest.len());
        let number = self.rest[..end].parse().map_err(|_| self.expected("a number"))?;
        self.rest = &self.rest[end..];
        Ok(number)
    }

    /// Parses a duration, and returns it in milliseconds.
    fn duration(&mut self) -> Result<u64, ExpressionError> {
        const FORM: &str = "a duration such as duration(\"500ms\")";
        self.take("duration", FORM)?;
        self.take("(", FORM)?;
        let before = self.rest;
        let text = self.text()?;
        let (number, factor) = match (text.strip_suffix("ms"), text.strip_suffix('s'), text.strip_suffix('m')) {
            (Some(number), ..) => (number, 1.0),
            (_, Some(number), _) => (number, 1e3),
            (.., Some(number)) => (number, 6e4),
            _ => ("", 1.0),
        };
        let milliseconds = number.parse::<f64>().ok().map(|number| (number * factor).round());
        let Some(milliseconds) = milliseconds.filter(|milliseconds| (0.0..=1e12).contains(milliseconds)) else {
            self.rest = before;
            return Err(self.expected(FORM));
        };
        self.take(")", ")")?;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is between 0 and 10^12")]
        Ok(milliseconds as u64)
    }

    fn parse_text_test(&mut self, property: RequestAttribute) -> Result<ExpressionNode, ExpressionError> {
        let signs = [("==", TextTest::Is), ("!=", TextTest::IsNot)];
        if let Some((_, test)) = signs.into_iter().find(|(sign, _)| self.takes(sign)) {
            return Ok(ExpressionNode::Text(property, test, self.text()?));
        }
        let functions = [
            (".startsWith(", TextTest::StartsWith),
            (".endsWith(", TextTest::EndsWith),
            (".contains(", TextTest::Contains),
        ];
        let Some((_, test)) = functions.into_iter().find(|(function, _)| self.takes(function)) else {
            return Err(self.expected("==, !=, .startsWith(...), .endsWith(...) or .contains(...)"));
        };
        let text = self.text()?;
        self.take(")", ")")?;
        Ok(ExpressionNode::Text(property, test, text))
    }

    /// Parses a string in single or double quotes, without escapes.
    fn text(&mut self) -> Result<String, ExpressionError> {
        const FORM: &str = "a text in quotes, without backslashes";
        self.skip_blanks();
        let quote = self.rest.chars().next().filter(|c| matches!(c, '"' | '\'')).ok_or_else(|| self.expected(FORM))?;
        let inner: &'a str = &self.rest[1..];
        let end = inner.find(quote).filter(|end| !inner[..*end].contains('\\')).ok_or_else(|| self.expected(FORM))?;
        self.rest = &inner[end + 1..];
        Ok(inner[..end].to_owned())
    }

    /// Parses the optional comparison of `connection.mtls` with `true` or `false`.
    fn parse_mtls_test(&mut self) -> Result<ExpressionNode, ExpressionError> {
        let is_equal = if self.takes("==") {
            true
        } else if self.takes("!=") {
            false
        } else {
            return Ok(ExpressionNode::MutualTls);
        };
        let wanted = if self.takes("true") {
            true
        } else {
            self.take("false", "true or false")?;
            false
        };
        Ok(if wanted == is_equal {
            ExpressionNode::MutualTls
        } else {
            ExpressionNode::Not(Box::new(ExpressionNode::MutualTls))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: LoggedRequest<'_> = LoggedRequest {
        code: 503,
        grpc_status: None,
        milliseconds: 750,
        method: "GET",
        host: "reviews:9080",
        path: "/api/v1",
        is_mutual_tls: true,
    };

    #[test]
    fn expressions_evaluate_as_in_cel() {
        for (text, expected) in [
            ("response.code >= 400", true),
            ("response.grpc_status == 0 || response.grpc_status != 0", false),
            ("response.code<500||request.duration>duration('0.5s')", true),
            ("request.duration >= duration(\"750ms\") && request.duration <= duration('750ms')", true),
            ("request.duration > duration(\"1m\")", false),
            ("!(response.code == 503)", false),
            ("!connection.mtls || connection.mtls != true", false),
            ("connection.mtls && request.url_path.contains('v1')", true),
            ("request.method == 'POST' || request.host.endsWith(\":9080\") && response.code != 200", true),
            ("(request.method == \"POST\" || request.host.startsWith('reviews')) && response.code == 200", false),
        ] {
            let expression: Expression = text.parse().expect(text);
            assert_eq!(expression.matches(&REQUEST), expected, "{text}");
            assert_eq!(expression.to_string(), text);
        }
    }

    #[test]
    fn parse_error_describes_the_unsupported_syntax() {
        let long = "response.code == 1 ||".repeat(60);
        let deep = format!("{}response.code", "!(".repeat(20));
        for (text, reason) in [
            ("", "expected response.code"),
            ("response.code", "expected =="),
            ("response.codes == 1", "before \"response.codes == 1\""),
            ("request.headers['a'] == 'b'", "request.headers"),
            ("response.code >= '400'", "expected a number before \"'400'\""),
            ("response.code >= 99999999999999999999", "expected a number"),
            ("request.duration > 500", "duration(\"500ms\")"),
            ("request.duration > duration('soon')", "duration(\"500ms\")"),
            ("request.method == \"a\\\"b\"", "without backslashes"),
            ("response.code == 1 ^ 2", "expected &&"),
            ("(response.code == 1", "expected )"),
            (&long, "at most 1024 bytes"),
            (&deep, "within each other"),
        ] {
            let error = text.parse::<Expression>().expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
