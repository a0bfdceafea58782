//! The last warnings and errors of the log, for a diagnosis.

use std::collections::VecDeque;
use std::io::{self, Write};

use isthmus_settings::log::one_line;
use parking_lot::Mutex;

/// The most lines that are kept.
const LINES_MAX: usize = 500;
/// The most bytes that are kept of each line.
const LINE_LEN_MAX: usize = 1_000;

/// The kept lines. Global, like the log itself.
static LAST: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// A writer for the log that keeps its last lines.
pub struct RecentWarnings;

impl Write for RecentWarnings {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = one_line(&line[..line.len().min(LINE_LEN_MAX)], false).trim_end().to_owned();
        let mut last = LAST.lock();
        if last.len() >= LINES_MAX {
            last.pop_front();
        }
        last.push_back(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the kept lines, the earliest first.
pub(crate) fn last() -> Vec<String> {
    LAST.lock().iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_warnings_are_bounded_in_count_and_length() {
        (0..LINES_MAX + 7).for_each(|number| {
            RecentWarnings.write_all(format!("{number} {}\n", "x".repeat(2_000)).as_bytes()).expect("room")
        });
        let last = last();
        assert!(last.len() == LINES_MAX && last.iter().all(|line| line.len() <= LINE_LEN_MAX));
    }
}
