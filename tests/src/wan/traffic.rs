//! An application and its clients for measuring a path: endless transfers, and small requests at a fixed rate.
//!
//! All use blocking sockets and a thread for each connection. A thread is in the network namespace of its creator.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The declared length of an endless body.
const ENDLESS_BODY_LEN: u64 = 1 << 40;
/// The bytes of one read or write.
const CHUNK: usize = 128 * 1024;
/// The time after which a request has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a blocked transfer checks whether it should stop.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// An HTTP/1.1 server. `GET /bulk` is endless, `POST /sink` reads without end, and other paths get an empty response.
#[derive(Clone, Debug, Default)]
pub struct Application {
    /// The bytes of all uploads.
    uploaded_bytes: Arc<AtomicU64>,
}

impl Application {
    /// Serves `listener` until the process ends.
    pub fn serve(&self, listener: TcpListener) {
        let application = self.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let application = application.clone();
                thread::spawn(move || application.answer(stream));
            }
        });
    }

    fn answer(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut stream = BufReader::new(stream);
        loop {
            match read_head(&mut stream)?.split(' ').nth(1) {
                Some("/bulk") => {
                    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {ENDLESS_BODY_LEN}\r\n\r\n");
                    let chunk = vec![0; CHUNK];
                    stream.get_mut().write_all(head.as_bytes())?;
                    loop {
                        stream.get_mut().write_all(&chunk)?;
                    }
                }
                Some("/sink") => {
                    let mut chunk = vec![0; CHUNK];
                    while let len @ 1.. = stream.read(&mut chunk)? {
                        self.uploaded_bytes.fetch_add(len as u64, Ordering::Relaxed);
                    }
                }
                _ => stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")?,
            }
        }
    }
}

fn read_head(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Reads the head of a response. Any status but 200 is an error, with the beginning of its body.
fn read_ok(stream: &mut BufReader<TcpStream>) -> io::Result<()> {
    let head = read_head(stream)?;
    if head.starts_with("HTTP/1.1 200") {
        return Ok(());
    }
    Err(io::Error::other(format!("{head}{}", String::from_utf8_lossy(stream.fill_buf()?))))
}

/// How a client reaches the application.
#[derive(Clone, Debug)]
pub struct Route {
    /// The address that the client connects to.
    pub address: SocketAddr,
    /// The authority of its requests.
    pub host: String,
    /// Whether the client begins each connection with a CONNECT.
    pub uses_connect: bool,
}

/// An endless transfer.
#[derive(Clone, Copy, Debug)]
pub enum Transfer<'a> {
    /// From the application.
    Download,
    /// To this application, which counts the bytes.
    Upload(&'a Application),
}

impl Route {
    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        let stream = TcpStream::connect_timeout(&self.address, REQUEST_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let mut stream = BufReader::new(stream);
        if self.uses_connect {
            self.send(&mut stream, &format!("CONNECT {}", self.host), "")?;
            read_ok(&mut stream)?;
        }
        Ok(stream)
    }

    fn send(&self, stream: &mut BufReader<TcpStream>, request: &str, fields: &str) -> io::Result<()> {
        stream.get_mut().write_all(format!("{request} HTTP/1.1\r\nhost: {}\r\n{fields}\r\n", self.host).as_bytes())
    }

    /// Sends `count` small requests with `method`, one every `interval` without waiting for responses, and returns
    /// their latencies. Connections are reused.
    #[must_use]
    pub fn requests(&self, method: &str, count: u32, interval: Duration) -> Vec<io::Result<Duration>> {
        let idle = Mutex::new(Vec::new());
        let idle = || idle.lock();
        let request = || {
            let began = Instant::now();
            let reused = idle().pop();
            let mut stream = reused.map_or_else(|| self.connect(), Ok)?;
            self.send(&mut stream, &format!("{method} /"), "content-length: 0\r\n")?;
            read_ok(&mut stream)?;
            idle().push(stream);
            Ok(began.elapsed())
        };
        thread::scope(|scope| {
            let start = Instant::now();
            let send = |number| {
                thread::sleep((start + interval * number).saturating_duration_since(Instant::now()));
                scope.spawn(request)
            };
            let sent: Vec<_> = (0..count).map(send).collect();
            sent.into_iter().map(|request| request.join().expect("a request does not panic")).collect()
        })
    }

    /// Starts `streams` transfers, and runs `meanwhile` after `warm_up`. Returns the throughput in Mbit/s during
    /// `meanwhile`, and that function's result.
    ///
    /// # Errors
    /// If a transfer is refused or cut.
    pub fn transfer<T>(
        &self,
        transfer: Transfer<'_>,
        streams: usize,
        warm_up: Duration,
        meanwhile: impl FnOnce() -> T,
    ) -> io::Result<(f64, T)> {
        let downloaded = AtomicU64::new(0);
        let over = std::sync::OnceLock::new();
        let arrived =
            if let Transfer::Upload(application) = transfer { &application.uploaded_bytes } else { &downloaded };
        let run = || {
            let mut stream = self.begin(transfer)?;
            let mut chunk = vec![0; CHUNK];
            while over.get().is_none() {
                let moved = match transfer {
                    Transfer::Download => stream.read(&mut chunk),
                    Transfer::Upload(_) => stream.get_mut().write(&chunk),
                };
                match moved {
                    Ok(0) => return Err(io::Error::other("a transfer was cut")),
                    Ok(len) => drop(downloaded.fetch_add(len as u64, Ordering::Relaxed)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            // Close with a reset to discard queued data, which would otherwise occupy the link during the next
            // measurement.
            Ok(rustix::net::sockopt::set_socket_linger(stream.get_ref(), Some(Duration::ZERO))?)
        };
        thread::scope(|scope| {
            let running: Vec<_> = (0..streams).map(|_| scope.spawn(run)).collect();
            thread::sleep(warm_up);
            let began = Instant::now();
            let before = arrived.load(Ordering::Relaxed);
            // Stop the transfers even if `meanwhile` panics, or the thread scope would wait forever.
            let result = catch_unwind(AssertUnwindSafe(meanwhile));
            let mbit = (arrived.load(Ordering::Relaxed) - before) as f64 * 8e-6 / began.elapsed().as_secs_f64();
            over.get_or_init(|| ());
            let result = result.unwrap_or_else(|panic| resume_unwind(panic));
            running.into_iter().try_for_each(|transfer| transfer.join().expect("a transfer does not panic"))?;
            Ok((mbit, result))
        })
    }

    /// Starts `count` downloads, which nothing reads. They end when their connections are dropped.
    ///
    /// # Errors
    /// If one is refused.
    pub fn unread_downloads(&self, count: usize) -> io::Result<Vec<TcpStream>> {
        (0..count).map(|_| self.begin(Transfer::Download).map(BufReader::into_inner)).collect()
    }

    fn begin(&self, transfer: Transfer<'_>) -> io::Result<BufReader<TcpStream>> {
        let mut stream = self.connect()?;
        match transfer {
            Transfer::Download => self.send(&mut stream, "GET /bulk", "").and_then(|()| read_ok(&mut stream)),
            Transfer::Upload(_) => {
                self.send(&mut stream, "POST /sink", &format!("content-length: {ENDLESS_BODY_LEN}\r\n"))
            }
        }?;
        stream.get_ref().set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
        stream.get_ref().set_write_timeout(Some(STOP_CHECK_INTERVAL))?;
        Ok(stream)
    }
}
