//! Evaluates conditional requests (RFC 9110 §13): `If-Match` and `If-None-Match` against the current version of a
//! resource. A malformed header is an error, because ignoring it could overwrite data that the client meant to protect.
//!
//! ```
//! use raftlet_machine::conditions::{Conditions, Verdict};
//!
//! let conditions = Conditions::of(&[br#""7""#], &[]).unwrap().unwrap();
//! assert_eq!(conditions.judge(Some(b"7")), Verdict::Pass);
//! assert_eq!(conditions.judge(Some(b"8")), Verdict::Failed);
//! ```

/// A request's preconditions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// The result of evaluating [`Conditions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// All preconditions hold: handle the request.
    Pass,
    /// `If-None-Match` matches the current version: return 304 to a read, and 412 to a write.
    Unchanged,
    /// `If-Match` doesn't match the current version: return 412.
    Failed,
}

/// The name of a header that is not a valid list of entity tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Tags {
    /// `*`, which matches any existing version.
    Any,
    List(Vec<Tag>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Tag {
    weak: bool,
    opaque: Vec<u8>,
}

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} must be * or a list of entity tags, like \"12\", \"15\"", self.0)
    }
}

impl Conditions {
    /// Parses all values of the two headers. Returns `None` if the request has neither.
    ///
    /// # Errors
    /// A header is malformed. Respond with status 400.
    pub fn of(if_match: &[&[u8]], if_none_match: &[&[u8]]) -> Result<Option<Self>, Malformed> {
        let (if_match, if_none_match) = (tags(if_match, "if-match")?, tags(if_none_match, "if-none-match")?);
        let has_any = if_match.is_some() || if_none_match.is_some();
        Ok(has_any.then_some(Conditions { if_match, if_none_match }))
    }

    /// Evaluates the preconditions in the order of RFC 9110 §13.2.2. `current` is the resource's `ETag` without its
    /// quotes, or `None` if the resource doesn't exist.
    pub fn judge(&self, current: Option<&[u8]>) -> Verdict {
        // If-Match compares strongly: a weak tag never matches (§8.8.3.2). If-None-Match compares weakly.
        if self.if_match.as_ref().is_some_and(|tags| !tags.matches(current, |tag| !tag.weak)) {
            return Verdict::Failed;
        }
        if self.if_none_match.as_ref().is_some_and(|tags| tags.matches(current, |_| true)) {
            return Verdict::Unchanged;
        }
        Verdict::Pass
    }
}

impl Tags {
    fn matches(&self, current: Option<&[u8]>, is_comparable: impl Fn(&Tag) -> bool) -> bool {
        let Some(current) = current else { return false };
        match self {
            Tags::Any => true,
            Tags::List(tags) => tags.iter().any(|tag| is_comparable(tag) && tag.opaque == current),
        }
    }
}

/// All headers of a name are one list (RFC 9110 §5.3).
fn tags(values: &[&[u8]], name: &'static str) -> Result<Option<Tags>, Malformed> {
    if values.is_empty() {
        return Ok(None);
    }
    parse(&values.join(&b',')).map(Some).ok_or(Malformed(name))
}

fn parse(list: &[u8]) -> Option<Tags> {
    if list.trim_ascii() == b"*" {
        return Some(Tags::Any);
    }
    let mut tags = Vec::new();
    let mut rest = list.trim_ascii_start();
    while !rest.is_empty() {
        // A list may have empty elements (RFC 9110 §5.6.1.2).
        if let Some(after) = rest.strip_prefix(b",") {
            rest = after.trim_ascii_start();
            continue;
        }
        let (weak, quoted) = rest.strip_prefix(b"W/").map_or((false, rest), |quoted| (true, quoted));
        let inner = quoted.strip_prefix(b"\"")?;
        let end = inner.iter().position(|&b| b == b'"')?;
        let (opaque, after) = inner.split_at(end);
        if opaque.iter().any(|&b| b <= b' ' || b == 0x7f) {
            return None;
        }
        tags.push(Tag { weak, opaque: opaque.to_vec() });
        rest = after[1..].trim_ascii_start();
        if !rest.is_empty() && !rest.starts_with(b",") {
            return None;
        }
    }
    // An empty list is malformed. Otherwise `If-Match: ` would fail every time.
    (!tags.is_empty()).then_some(Tags::List(tags))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(if_match: Option<&str>, if_none_match: Option<&str>, current: Option<u64>) -> Verdict {
        let tags = |text: &str| parse(text.as_bytes()).unwrap();
        let current = current.map(|version| version.to_string());
        Conditions { if_match: if_match.map(tags), if_none_match: if_none_match.map(tags) }
            .judge(current.as_ref().map(String::as_bytes))
    }

    #[test]
    fn if_match_compares_strongly() {
        assert_eq!(judge(Some(r#""7""#), None, Some(7)), Verdict::Pass);
        assert_eq!(judge(Some(r#""6", "7""#), None, Some(7)), Verdict::Pass);
        assert_eq!(judge(Some(r#"W/"7""#), None, Some(7)), Verdict::Failed);
        assert_eq!(judge(Some(r#""8""#), None, Some(7)), Verdict::Failed);
        assert_eq!(judge(Some("*"), None, Some(7)), Verdict::Pass);
        assert_eq!(judge(Some("*"), None, None), Verdict::Failed);
        assert_eq!(judge(Some(r#""7""#), None, None), Verdict::Failed);
    }

    #[test]
    fn if_none_match_compares_weakly_and_comes_second() {
        assert_eq!(judge(None, Some(r#"W/"7""#), Some(7)), Verdict::Unchanged);
        assert_eq!(judge(None, Some(r#""8""#), Some(7)), Verdict::Pass);
        assert_eq!(judge(None, Some("*"), Some(7)), Verdict::Unchanged);
        assert_eq!(judge(None, Some("*"), None), Verdict::Pass);
        assert_eq!(judge(Some(r#""8""#), Some(r#""7""#), Some(7)), Verdict::Failed);
        assert_eq!(judge(None, None, None), Verdict::Pass);
    }

    #[test]
    fn tag_lists_are_parsed_by_rfc_grammar() {
        let opaque = |text: &[u8]| match parse(text) {
            Some(Tags::List(tags)) => tags.into_iter().map(|t| t.opaque).collect::<Vec<_>>(),
            other => panic!("{other:?}"),
        };
        assert_eq!(opaque(br#" , "a,b" ,,W/"c","" "#), [b"a,b".to_vec(), b"c".to_vec(), Vec::new()]);
        for bad in ["", ",", "7", "\"7", "\"7\" \"8\"", "w/\"7\"", "*, \"7\"", "\"a b\"", "\"7\"x"] {
            assert_eq!(parse(bad.as_bytes()), None, "{bad}");
        }
    }
}
