//! The value of the header [`FOLLOW_PARTS`](crate::FOLLOW_PARTS).

use std::fmt;

/// One part of a subscription. A stream that follows many things keeps their cursors in named parts, so that a message or
/// a write costs no more than the parts that it concerns.
///
/// If a module requests the header, the host adds it to the queries of a read-only gRPC or WebSocket stream. It lists the
/// parts that are due, or, for a client's message, those that the previous message has set. The part [`FeedPart::ALL`] says that
/// there are no others. Nodes before 0.4.0 don't send the header.
///
/// A response that has a [`FOLLOW`](crate::FOLLOW) cursor sets the parts that it lists. The response to the host's own query
/// must list all parts that it was given, or they end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedPart<'a> {
    /// It can't contain `=`, `,`, `;` or spaces.
    pub name: &'a str,
    /// It can't contain `;` or spaces. If it is empty, the part doesn't exist, or ends.
    pub cursor: &'a str,
    /// In a response to the host's query: the part is due when these keys change, as in
    /// [`CHANGES_WITH`](crate::CHANGES_WITH). Otherwise it is due at once.
    pub changes_with: Option<&'a str>,
    /// With `changes_with`: it is also due at this time, as in [`CHANGES_AT`](crate::CHANGES_AT).
    pub changes_at_ms: Option<u64>,
}

impl<'a> FeedPart<'a> {
    /// The name that stands for all parts.
    pub const ALL: &'static str = "*";

    /// Parses a header: parts separated by `;`, each as `NAME=CURSOR`, optionally followed by a space and `changes_with`,
    /// and by another space and `changes_at_ms`.
    pub fn parse(header: &'a str) -> impl Iterator<Item = FeedPart<'a>> + Clone {
        header.split(';').filter_map(|part| {
            let (name, rest) = part.split_once('=')?;
            let mut fields = rest.split(' ');
            let (cursor, changes_with) = (fields.next()?, fields.next());
            Some(FeedPart { name, cursor, changes_with, changes_at_ms: fields.next().and_then(|ms| ms.parse().ok()) })
        })
    }
}

/// Formats the part with its final `;`, so that a header is the concatenation of its parts.
impl fmt::Display for FeedPart<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.cursor)?;
        match (self.changes_with, self.changes_at_ms) {
            (Some(keys), Some(ms)) => write!(f, " {keys} {ms};"),
            (Some(keys), None) => write!(f, " {keys};"),
            (None, _) => f.write_str(";"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        let wakes = [(None, None), (Some(""), None), (Some("61,62-"), None), (Some(""), Some(7))];
        let part = |cursor, (changes_with, changes_at_ms)| FeedPart { name: "-1", cursor, changes_with, changes_at_ms };
        let parts: Vec<_> = ["", "a=b"].into_iter().flat_map(|cursor| wakes.map(|wake| part(cursor, wake))).collect();
        let header: String = parts.iter().map(FeedPart::to_string).collect();
        assert_eq!(FeedPart::parse(&header).collect::<Vec<_>>(), parts);
    }
}
