//! Counts requests in a metric and logs each one. A response header carries the count.

use proxy_wasm::hostcalls::{define_metric, get_metric, increment_metric, record_metric};
use proxy_wasm::traits::{Context, HttpContext, RootContext};
use proxy_wasm::types::{Action, ContextType, LogLevel, MetricType};

proxy_wasm::main! {{
    proxy_wasm::set_log_level(LogLevel::Info);
    proxy_wasm::set_root_context(|_| Box::new(Root::default()));
}}

#[derive(Clone, Copy, Default)]
struct Root {
    requests: u32,
    lengths: u32,
}

impl Context for Root {}

impl RootContext for Root {
    fn on_vm_start(&mut self, _: usize) -> bool {
        self.requests = define_metric(MetricType::Counter, "plugin_requests").unwrap_or_default();
        self.lengths = define_metric(MetricType::Histogram, "plugin_path_length").unwrap_or_default();
        true
    }

    fn get_type(&self) -> Option<ContextType> {
        Some(ContextType::HttpContext)
    }

    fn create_http_context(&self, _: u32) -> Option<Box<dyn HttpContext>> {
        Some(Box::new(Request(*self)))
    }
}

struct Request(Root);

impl Context for Request {}

impl HttpContext for Request {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let path = self.get_http_request_header(":path").unwrap_or_default();
        let _ = increment_metric(self.0.requests, 1);
        let _ = record_metric(self.0.lengths, path.len() as u64);
        log::info!("counted {path}");
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        let count = get_metric(self.0.requests).unwrap_or_default();
        self.set_http_response_header("x-count", Some(&count.to_string()));
        Action::Continue
    }
}
