//! The process's log on standard error.

use std::io::{self, IsTerminal, Write};

/// Whether the log has colours: on a terminal, unless the user wants none (no-color.org).
#[must_use]
pub fn has_colours() -> bool {
    io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty())
}

/// Writes each event as one line. Many events contain text from clients, plug-ins and objects, which must not be able
/// to forge log lines.
#[derive(Clone, Copy)]
pub struct SingleLineFormat {
    /// Whether the events have colours.
    pub has_colours: bool,
}

impl Write for SingleLineFormat {
    /// Takes a whole event.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().lock().write_all(one_line(event, self.has_colours).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Escapes, as JSON does, all characters of an event that end a line or control a terminal, except the final newline
/// and tabs.
/// `keeps_colours`: whether the formatter writes terminal sequences itself. The formatter then escapes those in
/// messages.
#[must_use]
pub fn one_line(event: &[u8], keeps_colours: bool) -> String {
    let event = String::from_utf8_lossy(event);
    let text = event.strip_suffix('\n').unwrap_or(&event);
    let mut line = String::with_capacity(event.len());
    for character in text.chars() {
        match character {
            '\n' => line.push_str("\\n"),
            '\t' => line.push(character),
            '\x1b' if keeps_colours => line.push(character),
            _ if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') => {
                line.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => line.push(character),
        }
    }
    line + &event[text.len()..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line_whatever_texts_it_has() {
        for (event, has_colours, expected) in [
            ("INFO a plug-in runs\n", false, "INFO a plug-in runs\n"),
            ("INFO ok\n2026-01-01 WARN forged\r\n", false, "INFO ok\\n2026-01-01 WARN forged\\u000d\n"),
            ("a\u{2028}b\u{85}c\x1b[1A\n", false, "a\\u2028b\\u0085c\\u001b[1A\n"),
            ("\x1b[32mINFO\x1b[0m é\t\0\n", true, "\x1b[32mINFO\x1b[0m é\t\\u0000\n"),
        ] {
            assert_eq!(one_line(event.as_bytes(), has_colours), expected);
        }
    }
}
