//! Finds stop strings in a text while it arrives.

/// Holds back what might be the beginning of a stop string.
#[derive(Debug, Default)]
pub struct StopStrings {
    stops: Vec<String>,
    held: String,
    found: Option<String>,
}

impl StopStrings {
    /// Empty strings stop nothing.
    pub fn new(mut stops: Vec<String>) -> Self {
        stops.retain(|stop| !stop.is_empty());
        Self { stops, ..Self::default() }
    }

    /// Adds text, and returns the text that is final. Nothing follows a stop string.
    pub fn push(&mut self, text: &str) -> String {
        if self.found.is_some() {
            return String::new();
        }
        self.held.push_str(text);
        let stops = self.stops.iter();
        let places = stops.filter_map(|stop| Some((self.held.find(stop)?, stop)));
        if let Some((at, stop)) = places.min() {
            self.found = Some(stop.clone());
            self.held.truncate(at);
            return self.flush();
        }
        let overlaps = self.stops.iter().map(|stop| longest_overlap(&self.held, stop));
        let keep = overlaps.max().unwrap_or(0);
        let rest = self.held.split_off(self.held.len() - keep);
        std::mem::replace(&mut self.held, rest)
    }

    /// Releases the text that was held back.
    pub fn flush(&mut self) -> String {
        std::mem::take(&mut self.held)
    }

    /// The stop string that ended the text.
    pub fn found(&self) -> Option<&str> {
        self.found.as_deref()
    }
}

/// Bytes at the end of `text` that are a proper beginning of `stop`.
pub(crate) fn longest_overlap(text: &str, stop: &str) -> usize {
    (1..stop.len())
        .rev()
        .filter(|len| stop.is_char_boundary(*len))
        .find(|len| text.ends_with(&stop[..*len]))
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_string_truncates_and_other_text_is_preserved() {
        for (text, stop, expected) in [
            ("one END two", "END", "one "),
            ("añ🦀 日本", "🦀 日", "añ"),
            ("ENENDIVE EN", "ENDIVES", "ENENDIVE EN"),
            ("one", "", "one"),
        ] {
            let mut stops = StopStrings::new(vec![stop.to_owned()]);
            let released: String = text.chars().map(|c| stops.push(&c.to_string())).collect();
            assert_eq!(released + &stops.flush(), expected);
            assert_eq!(stops.found(), (expected != text).then_some(stop));
        }
    }
}
