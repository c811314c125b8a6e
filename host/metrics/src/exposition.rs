//! Parses and writes single lines of the OpenMetrics text format, to filter or rename metrics that are already encoded.
//! prometheus-client has no parser.

use std::collections::BTreeSet;
use std::fmt;

/// The suffixes that a sample's name can add to the name of its metric family.
const SUFFIXES: [&str; 8] = ["_total", "_created", "_bucket", "_count", "_sum", "_gcount", "_gsum", "_info"];
const TYPES: [&str; 8] = ["counter", "gauge", "histogram", "gaugehistogram", "summary", "info", "stateset", "unknown"];

/// A well-formed line. Its `Display` ends with a line feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line<'t> {
    pub name: &'t str,
    pub content: Content<'t>,
}

/// Label values and help texts stay escaped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content<'t> {
    /// `keyword`: HELP, TYPE or UNIT.
    Metadata { keyword: &'t str, text: &'t str },
    /// `value`: with the timestamp and the exemplar, if there are any.
    Sample { labels: Labels<'t>, value: &'t str },
}

pub type Labels<'t> = Vec<(&'t str, &'t str)>;

impl<'t> Line<'t> {
    /// Returns None for `# EOF`, and for a line that is malformed or has a control character.
    pub fn parse(line: &'t str) -> Option<Line<'t>> {
        if line.contains(char::is_control) {
            return None;
        }
        let line = match line.strip_prefix("# ") {
            Some(comment) => {
                let (keyword, rest) = comment.split_once(' ')?;
                let (name, text) = rest.split_once(' ')?;
                Line { name, content: Content::Metadata { keyword, text } }
            }
            None => {
                let (name, rest) = line.split_at(line.find(['{', ' '])?);
                let (labels, rest) = if rest.starts_with('{') { labels(rest)? } else { (Vec::new(), rest) };
                let value = rest.strip_prefix(' ').filter(|value| is_value(value))?;
                Line { name, content: Content::Sample { labels, value } }
            }
        };
        (is_metric_name(line.name) && line.is_consistent()).then_some(line)
    }

    /// Whether the text of a metadata line fits its keyword and name.
    pub fn is_consistent(&self) -> bool {
        let Content::Metadata { keyword, text } = self.content else { return true };
        match keyword {
            "HELP" => escaped_prefix(text, None) == Some(text),
            "TYPE" => TYPES.contains(&text),
            "UNIT" => self.name.strip_suffix(text).is_some_and(|rest| rest.ends_with('_')),
            _ => false,
        }
    }
}

impl fmt::Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.content {
            Content::Metadata { keyword, text } => writeln!(f, "# {keyword} {} {text}", self.name),
            Content::Sample { labels, value } if labels.is_empty() => writeln!(f, "{} {value}", self.name),
            Content::Sample { labels, value } => {
                let labels: Vec<String> = labels.iter().map(|(name, value)| format!("{name}=\"{value}\"")).collect();
                writeln!(f, "{}{{{}}} {value}", self.name, labels.join(","))
            }
        }
    }
}

/// The name without a suffix such as `_total` or `_bucket`.
pub fn family(name: &str) -> &str {
    SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
}

pub fn is_metric_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"_:".contains(&c))
}

/// Names that begin with `__` are reserved: `__name__` would rename the metric.
pub fn is_label_name(name: &str) -> bool {
    is_metric_name(name) && !name.contains(':') && !name.starts_with("__")
}

/// Parses the labels in braces at the start of `text`, and returns them with the rest.
fn labels(text: &str) -> Option<(Labels<'_>, &str)> {
    let (mut labels, mut names) = (Vec::new(), BTreeSet::new());
    let mut rest = text.strip_prefix('{')?;
    while !rest.starts_with('}') {
        let label = if labels.is_empty() { rest } else { rest.strip_prefix(',')? };
        let (name, quoted) = label.split_once("=\"").filter(|(name, _)| is_label_name(name) && names.insert(*name))?;
        let value = escaped_prefix(quoted, Some(b'"'))?;
        rest = quoted[value.len()..].strip_prefix('"')?;
        labels.push((name, value));
    }
    Some((labels, &rest[1..]))
}

/// The text up to an unescaped `end`, or all of it. Returns `None` if it has an invalid escape sequence.
fn escaped_prefix(text: &str, end: Option<u8>) -> Option<&str> {
    let mut bytes = text.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        if Some(byte) == end {
            return Some(&text[..at]);
        }
        if byte == b'\\' && !matches!(bytes.next()?.1, b'\\' | b'n' | b'"') {
            return None;
        }
    }
    Some(text)
}

/// `VALUE [TIMESTAMP] [# {LABELS} VALUE [TIMESTAMP]]`
fn is_value(text: &str) -> bool {
    let is_measurement = |text: &str| {
        let (value, timestamp) = text.split_once(' ').unwrap_or((text, "0"));
        let is_finite = |number: &str| number.parse().is_ok_and(f64::is_finite);
        (is_finite(value) || ["NaN", "Inf", "+Inf", "-Inf", "inf", "-inf"].contains(&value)) && is_finite(timestamp)
    };
    let Some((own, exemplar)) = text.split_once(" # ") else { return is_measurement(text) };
    is_measurement(own) && labels(exemplar).and_then(|(_, rest)| rest.strip_prefix(' ')).is_some_and(is_measurement)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn well_formed_lines_round_trip() {
        let all = crate::Metrics::new().encode([("/a", [1; 7])].into_iter());
        let more = [r#"a:b{c="\"},d=\\",e=""} -1.5e3 17.5"#, r#"a_total 1 # {trace="x # y"} 1"#, r#"# HELP a "b" \n"#];
        for line in all.lines().filter(|line| *line != "# EOF").chain(more) {
            assert_eq!(Line::parse(line).map(|line| line.to_string()), Some(format!("{line}\n")));
        }
    }

    #[test]
    fn malformed_lines_are_rejected() {
        let samples = ["", "a", "a ", " 1", "1a 1", "a-b 1", "a x", "a 1 2 3", "a 1 # b", "a 1e999", "a  1", "a{ 1"];
        let labels = [r#"b="c"#, "b=c", r#"b="\x""#, r#"b="",b="""#, r#"b="","#, r#"__name__="b""#, "b=\"\u{1b}\""];
        let comments = ["# EOF", "# a b c", "# TYPE a b", "# UNIT a seconds", "# HELP a \\", "# HELP a-b c"];
        let labels = labels.map(|labels| format!("a{{{labels}}} 1"));
        for line in samples.into_iter().chain(comments).chain(labels.iter().map(String::as_str)) {
            assert_eq!(Line::parse(line), None, "{line}");
        }
    }
}
