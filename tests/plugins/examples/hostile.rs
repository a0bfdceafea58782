//! Misbehaves on request. The header `x-harm` selects the misbehaviour.

use std::hint::black_box;

use proxy_wasm::hostcalls::log;
use proxy_wasm::traits::{Context, HttpContext};
use proxy_wasm::types::{Action, LogLevel};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::<Hostile>::default());
}}

#[derive(Default)]
struct Hostile {
    /// Whether to shorten the body without changing `Content-Length`.
    shortens: bool,
}

impl Context for Hostile {}

impl HttpContext for Hostile {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        match self.get_http_request_header("x-harm").as_deref() {
            Some("loop") => loop {
                black_box(0);
            },
            Some("memory") => {
                let mut taken: Vec<Vec<u8>> = Vec::new();
                loop {
                    taken.push(black_box(vec![1; 1 << 20]));
                }
            }
            Some("trap") => panic!("as asked"),
            Some("forge") => drop(log(LogLevel::Warn, "first\n2026-01-01T00:00:00Z ERROR forged")),
            harm => self.shortens = harm == Some("shorten"),
        }
        Action::Continue
    }

    fn on_http_request_body(&mut self, length: usize, is_last: bool) -> Action {
        if self.shortens && !is_last {
            return Action::Pause;
        }
        if self.shortens {
            self.set_http_request_body(0, length, b"short");
        }
        Action::Continue
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        self.set_http_response_header("x-harmless", Some("yes"));
        Action::Continue
    }
}
