//! The application of an instance.

use std::io;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Response};
use isthmus_proxy::net::tcp::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, sleep_until};

use super::{DEADLOCK_SECS, Run, STANDBY, Work};
use crate::simulation::applications::read_head;
use crate::simulation::federation::{FIRST_CLIENT, Host};

/// The time after which a call fails that waits for a deadlocked dependency.
const LATE_ERROR_SECS: f64 = 3.0;

#[derive(Clone)]
pub(super) struct Instance {
    pub(super) run: Arc<Run>,
    pub(super) host: Host,
    pub(super) workers: Arc<Semaphore>,
}

impl Instance {
    pub(super) async fn answer_http(self, stream: TcpStream) -> io::Result<()> {
        let mut stream = BufReader::with_capacity(1_024, stream);
        loop {
            let path = read_head(&mut stream).await?;
            stream.read_u32().await?;
            let status = if self.work(&path).await { 200 } else { 500 };
            let length = usize::from(path.starts_with("/Stream/"));
            stream.write_all(format!("HTTP/1.1 {status} \r\ncontent-length: {length}\r\n\r\n").as_bytes()).await?;
        }
    }

    pub(super) async fn answer_grpc(self, stream: TcpStream) -> Result<(), h2::Error> {
        let mut connection = h2::server::handshake(stream).await?;
        while let Some((request, mut respond)) = connection.accept().await.transpose()? {
            let instance = self.clone();
            tokio::spawn(async move {
                let status = if instance.work(request.uri().path()).await { 0 } else { 13 };
                let response = Response::builder().header("content-type", "application/grpc").body(()).expect("valid");
                let trailers =
                    HeaderMap::from_iter([("grpc-status".parse().expect("valid"), HeaderValue::from(status))]);
                respond.send_response(response, false)?.send_trailers(trailers)
            });
        }
        Ok(())
    }

    /// Has the machine of the cluster's first caller make a call, and returns whether that has succeeded.
    async fn call_back(&self, number: usize) -> bool {
        let run = self.run.clone();
        let caller = Host(self.host.0, FIRST_CLIENT);
        let (sender, is_good) = oneshot::channel();
        self.run.network.start(caller.ip(), |_| async move {
            let _ = sender.send(run.call(caller, number, Work::Compute).await.unwrap_or(false));
        });
        is_good.await.unwrap_or(false)
    }

    /// Does the work that `path` names, and returns whether it has succeeded.
    async fn work(&self, path: &str) -> bool {
        let run = &self.run;
        let (work, number) = path[1..].trim_end_matches("/healthz").split_once('/').expect("two segments");
        let number: usize = number.parse().expect("a number");
        let work_secs = {
            let call = &mut run.calls.lock()[number];
            call.reached.push(self.host);
            call.work_secs
        };

        let is_deadlocked = self.host.0 != STANDBY && (0.0..DEADLOCK_SECS).contains(&run.now());
        match work {
            "Deadlock" if is_deadlocked => sleep_until(run.instant(DEADLOCK_SECS)).await,
            "FailLate" if is_deadlocked => {
                sleep(run.duration(LATE_ERROR_SECS)).await;
                return false;
            }
            "Recurse" => return run.call(self.host, number, Work::Compute).await.unwrap_or(false),
            "Cycle" => return self.call_back(number).await,
            "Poll" => sleep(run.duration(work_secs)).await,
            "Compute" | "Deadlock" | "FailLate" => {
                let _worker = self.workers.acquire().await;
                if run.scenario.measured.contains(&run.now()) {
                    *run.busy_secs.lock() += work_secs;
                }
                sleep(run.duration(work_secs)).await;
            }
            _ => {}
        }
        true
    }
}
