//! Authorizes each request with an HTTP call to a service. The configuration names the service: `{"upstream": "...",
//! "host": "..."}`.

use std::time::Duration;

use proxy_wasm::traits::{Context, HttpContext, RootContext};
use proxy_wasm::types::{Action, ContextType};

proxy_wasm::main! {{
    proxy_wasm::set_root_context(|_| Box::new(Root::default()));
}}

#[derive(Clone, Default)]
struct Root {
    upstream: String,
    host: String,
}

impl Context for Root {}

impl RootContext for Root {
    fn on_configure(&mut self, _: usize) -> bool {
        let configuration = self.get_plugin_configuration().unwrap_or_default();
        let text = String::from_utf8(configuration).unwrap_or_default();
        // A JSON library would make up most of this program's size.
        let field = |name: &str| Some(text.split_once(&format!("\"{name}\":\""))?.1.split_once('"')?.0.to_owned());
        let (Some(upstream), Some(host)) = (field("upstream"), field("host")) else { return false };
        self.upstream = upstream;
        self.host = host;
        true
    }

    fn get_type(&self) -> Option<ContextType> {
        Some(ContextType::HttpContext)
    }

    fn create_http_context(&self, _: u32) -> Option<Box<dyn HttpContext>> {
        Some(Box::new(Request(self.clone())))
    }
}

struct Request(Root);

impl Context for Request {
    fn on_http_call_response(&mut self, _: u32, _: usize, length: usize, _: usize) {
        let status = self.get_http_call_response_header(":status").unwrap_or_default();
        if status == "200" {
            let body = self.get_http_call_response_body(0, length).unwrap_or_default();
            self.add_http_request_header("x-judge-said", &body.len().to_string());
            self.resume_http_request();
        } else {
            self.send_http_response(403, vec![("x-judge", &status)], Some(b"the judge says no\n"));
        }
    }
}

impl HttpContext for Request {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let path = self.get_http_request_header("x-ask").unwrap_or_else(|| "/".to_owned());
        let headers = vec![(":method", "GET"), (":path", &path), (":authority", &self.0.host)];
        let sent = self.dispatch_http_call(&self.0.upstream, headers, None, vec![], Duration::from_secs(1));
        if sent.is_err() {
            self.send_http_response(500, vec![], Some(b"nobody to ask\n"));
        }
        Action::Pause
    }
}
