//! Matches paths against route patterns, in the same way in the host and in both SDKs.

/// Returns whether `path` matches a route pattern such as `/seats/{seat}`. `{*rest}` matches all remaining segments.
pub fn matches_route(route: &str, path: &str) -> bool {
    // Fast path: most routes differ in their literal prefix.
    if route
        .bytes()
        .zip(path.bytes())
        .find(|(own, other)| own != other || *own == b'{')
        .is_some_and(|(own, _)| own != b'{')
    {
        return false;
    }
    let (mut route, mut path) = (route.split('/'), path.split('/'));
    loop {
        match (route.next(), path.next()) {
            (None, None) => return true,
            (Some(name), Some(_)) if name.starts_with("{*") => return true,
            (Some(name), Some(part)) if name == part || name.starts_with('{') && !part.is_empty() => {}
            _ => return false,
        }
    }
}

/// Whether `path` misses a hook's `pattern` only because of percent-encoding, backslashes or dot segments. Routers and handlers undo those,
/// so such a request would reach its handler without the hook. It gets 404.
#[doc(hidden)]
pub fn evades(pattern: &str, path: &str) -> bool {
    if !(path.contains(['%', '\\']) || path.contains("/.")) || matches_route(pattern, path) {
        return false;
    }
    let mut segments = Vec::new();
    let mut parts = path.split(['/', '\\']).skip(1).map(decoded).peekable();
    while let Some(part) = parts.next() {
        if part == ".." {
            segments.pop();
        }
        if part != "." && part != ".." {
            segments.push(part);
        } else if parts.peek().is_none() {
            segments.push(String::new());
        }
    }
    matches_route(pattern, &format!("/{}", segments.join("/")))
}

/// Percent-decodes a path segment, except for encoded slashes.
fn decoded(segment: &str) -> String {
    let (mut bytes, mut rest) = (Vec::new(), segment.as_bytes());
    while let [first, after @ ..] = rest {
        let digit = |at: usize| char::from(*after.get(at)?).to_digit(16);
        let escaped = digit(0).zip(digit(1)).map(|(high, low)| (high * 16 + low) as u8);
        let escaped = escaped.filter(|byte| *first == b'%' && *byte != b'/');
        bytes.push(escaped.unwrap_or(*first));
        rest = &after[if escaped.is_some() { 2 } else { 0 }..];
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::{evades, matches_route};

    #[test]
    fn other_spellings_of_a_path_evade_its_hook() {
        for (pattern, path, expected) in [
            ("/api/{*rest}", "/api/%61", false),
            ("/api/{*rest}", "/%61pi/orders", true),
            ("/api/{*rest}", "/x/%2e%2E/api/%ff", true),
            ("/api/{*rest}", "/api\\orders", true),
            ("/api/{*rest}", "/%2561pi/orders", false),
            ("/api/{*rest}", "/api%2Forders", false),
            ("/login", "/./login", true),
            ("/login/", "/login/.", true),
            ("/login", "/login%", false),
            ("/café", "/caf%C3%A9", true),
        ] {
            assert_eq!(evades(pattern, path), expected, "{pattern} {path}");
        }
    }

    #[test]
    fn route_patterns_match_paths() {
        // The JavaScript SDK passes the same cases.
        let cases: Vec<(&str, &str, bool)> = serde_json::from_str(include_str!("routes.json")).unwrap();
        for (route, path, expected) in cases {
            assert_eq!(matches_route(route, path), expected, "{route} {path}");
        }
    }
}
