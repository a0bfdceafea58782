//! The process's log on standard error.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Whether the log has colours: on a terminal, unless the user wants none (no-color.org).
#[must_use]
pub fn has_colours() -> bool {
    io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty())
}

/// Starts logging, for the rest of the process.
pub(crate) fn start(targets: Targets) {
    let stderr = tracing_subscriber::fmt::layer().with_writer(|| Lines).with_ansi(has_colours());
    if tracing_subscriber::registry().with(targets).with(stderr).try_init().is_err() {
        tracing::warn!("log output was set up before: the sidecar's own log configuration is not used");
    }
}

/// Writes each event as one line. Clients, plug-ins and objects have a say in many events, and must not be able to write lines of their own.
pub struct Lines;

impl Write for Lines {
    /// Takes a whole event.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().lock().write_all(&one_line(event))?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An event with escapes for all control characters but the last line's end, and but those that formatters write: tabs and colours. They escape
/// what texts have of the latter themselves.
#[must_use]
pub fn one_line(event: &[u8]) -> Cow<'_, [u8]> {
    let text = event.strip_suffix(b"\n").unwrap_or(event);
    let is_control = |byte: &u8| byte.is_ascii_control() && !matches!(byte, b'\t' | b'\x1b');
    if !text.iter().any(is_control) {
        return Cow::Borrowed(event);
    }
    let mut line = Vec::with_capacity(event.len() + 8);
    for byte in text {
        if is_control(byte) { line.extend(byte.escape_ascii()) } else { line.push(*byte) }
    }
    line.extend(&event[text.len()..]);
    Cow::Owned(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line_whatever_texts_it_has() {
        for (event, expected) in [
            ("INFO a plug-in runs\n", "INFO a plug-in runs\n"),
            ("INFO ok\n2026-01-01 WARN forged\r\n", "INFO ok\\n2026-01-01 WARN forged\\r\n"),
            ("\x1b[32mINFO\x1b[0m é\t\0\n", "\x1b[32mINFO\x1b[0m é\t\\x00\n"),
        ] {
            assert_eq!(String::from_utf8_lossy(&one_line(event.as_bytes())), expected);
        }
    }
}
