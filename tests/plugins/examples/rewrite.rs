//! Rewrites bodies: appends a suffix to requests and converts responses to upper case. Both are buffered until
//! complete.

use proxy_wasm::traits::{Context, HttpContext};
use proxy_wasm::types::Action;

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Rewrite));
}}

struct Rewrite;

impl Context for Rewrite {}

impl HttpContext for Rewrite {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        self.set_http_request_header("content-length", None);
        Action::Continue
    }

    fn on_http_request_body(&mut self, length: usize, is_last: bool) -> Action {
        if !is_last {
            return Action::Pause;
        }
        let mut body = self.get_http_request_body(0, length).unwrap_or_default();
        body.extend(format!(" and {length} bytes").bytes());
        self.set_http_request_body(0, length, &body);
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        self.set_http_response_header("content-length", None);
        Action::Continue
    }

    fn on_http_response_body(&mut self, length: usize, is_last: bool) -> Action {
        if !is_last {
            return Action::Pause;
        }
        let body = self.get_http_response_body(0, length).unwrap_or_default();
        self.set_http_response_body(0, length, &body.to_ascii_uppercase());
        Action::Continue
    }
}
