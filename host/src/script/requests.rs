//! Parses an `.http` file, the format of editors' HTTP clients. Unsupported features, such as scripts, are rejected:
//! ignoring them would send them as part of a request body.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use raftlet_contract::{Header, Method, Request};

/// Returns each request with its request line as written. Body files are relative to `dir`.
pub fn parse(text: &str, dir: &Path) -> anyhow::Result<Vec<(String, Request)>> {
    let mut blocks: Vec<Vec<&str>> = vec![Vec::new()];
    for line in text.trim_start_matches('\u{feff}').lines() {
        if line.starts_with("###") {
            blocks.push(Vec::new());
        } else {
            blocks.last_mut().expect("there is one").push(line);
        }
    }
    let mut variables = Vec::new();
    let mut requests = Vec::new();
    for block in blocks {
        if let Some(line) = block.iter().find(|line| is_unsupported(line)) {
            bail!("{line:?} is not supported; remove scripts, response redirections and `<@` includes from the file");
        }
        let mut lines = block.into_iter().peekable();
        while let Some(line) = lines.next_if(|line| line.trim().is_empty() || line.starts_with(['#', '/', '@'])) {
            if let Some((name, value)) = line.strip_prefix('@').and_then(|line| line.split_once('=')) {
                let value = substitute(value.trim(), &variables);
                variables.push((format!("{{{{{}}}}}", name.trim()), value));
            }
        }
        let Some(first) = lines.next() else { continue };
        let rest: Vec<String> = lines.map(|line| substitute(line, &variables)).collect();
        requests.push((first.trim().to_owned(), request(&substitute(first, &variables), &rest, dir)?));
    }
    ensure!(!requests.is_empty(), "the file contains no requests");
    Ok(requests)
}

/// Detects a script (`> {% ... %}` or `> FILE`), a response redirection (`>> FILE`) or an include with variables
/// (`<@ FILE`). Other lines that start with `>` are quoted text in a body.
fn is_unsupported(line: &str) -> bool {
    let what = line.trim_start_matches(['<', '>', '!', '@']);
    let is_file = |name: &str| !name.contains(' ') && Path::new(name).extension().is_some_and(|kind| !kind.is_empty());
    match line.strip_suffix(what) {
        Some("<") => what.trim_start().starts_with("{%"),
        Some("<@") => is_file(what.trim()),
        Some(">" | ">>" | ">>!") => what.trim_start().starts_with("{%") || is_file(what.trim()),
        _ => false,
    }
}

/// Substitutes variables. The latest definition of a name wins.
fn substitute(line: &str, variables: &[(String, String)]) -> String {
    variables.iter().rev().fold(line.to_owned(), |line, (name, value)| line.replace(name, value))
}

/// Parses one request from its request line and the lines after it.
fn request(first: &str, rest: &[String], dir: &Path) -> anyhow::Result<Request> {
    let (method, target) = first.split_once(' ').unwrap_or(("GET", first));
    let method = Method::of_name(method)
        .with_context(|| format!("{first:?} does not start with an HTTP method; expected a line like GET /tasks"))?;
    let target = target.rsplit_once(" HTTP/").map_or(target, |(target, _)| target).trim();
    ensure!(
        !target.contains("{{"),
        "{first:?} uses an undefined variable; define it earlier in the file with @name = value"
    );
    let path = if target.starts_with('/') {
        target
    } else {
        let address =
            ["http://", "https://"].into_iter().find_map(|scheme| target.strip_prefix(scheme)).unwrap_or(target);
        address.find('/').map_or("/", |at| &address[at..])
    };
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let mut lines = rest.iter();
    let mut headers = Vec::new();
    for line in lines.by_ref().take_while(|line| !line.trim().is_empty()).filter(|line| !line.starts_with(['#', '/'])) {
        let (name, value) = line
            .split_once(':')
            .with_context(|| format!("{line:?} is not a header; put an empty line between the headers and the body"))?;
        headers.push(Header { name: name.trim().to_lowercase(), value: value.trim().into() });
    }
    // Editors append `<> FILE` lines that point to saved responses.
    let body: Vec<&str> = lines.map(|line| &**line).filter(|line| !line.starts_with("<> ")).collect();
    let body = content(body.join("\n").trim_end(), dir)?;
    Ok(Request { method, path: path.into(), query: query.into(), headers, body })
}

/// Returns the body, with each `< FILE` line replaced by the content of that file.
fn content(body: &str, dir: &Path) -> anyhow::Result<Vec<u8>> {
    let parts = body.split('\n').map(|line| match line.strip_prefix("< ") {
        Some(name) => fs::read(dir.join(name.trim())).with_context(|| format!("cannot read the body file in {line:?}")),
        None => Ok(line.into()),
    });
    Ok(parts.collect::<anyhow::Result<Vec<Vec<u8>>>>()?.join(&b'\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Vec<(String, Request)> {
        parse(text, Path::new("/nowhere")).unwrap()
    }

    #[test]
    fn parses_requests_comments_and_variables() {
        let text = "# A comment\nGET http://localhost:8080/a?b=1 HTTP/1.1\n\n### Next\nPOST /x\nContent-Type: text/plain\n# No header\n\none\n\ntwo\n\n###\n";
        for text in [text.to_owned(), format!("\u{feff}{}", text.replace('\n', "\r\n"))] {
            let requests = parsed(&text);
            assert_eq!(requests.len(), 2);
            assert_eq!((&requests[0].1.path[..], &requests[0].1.query[..]), ("/a", "b=1"));
            assert_eq!((&requests[1].0[..], &requests[1].1.body[..]), ("POST /x", &b"one\n\ntwo"[..]));
            assert_eq!(requests[1].1.headers.len(), 1);
            assert_eq!(requests[1].1.headers[0].name, "content-type");
        }
        let requests = parsed(
            "@port = 80\n@host=localhost:{{port}}\nGET {{host}}/a?next=http://b/c\n###\n@port=81\nPUT /x\n\n{{port}} {{other}}",
        );
        assert_eq!((&requests[0].1.path[..], &requests[0].1.query[..]), ("/a", "next=http://b/c"));
        assert_eq!(requests[0].0, "GET {{host}}/a?next=http://b/c");
        assert_eq!(requests[1].1.body, b"81 {{other}}");
    }

    #[test]
    fn a_body_may_be_in_a_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("body.bin"), b"\xff\r\n\n").unwrap();
        let text = "PUT /a\n\n< ./body.bin\n\n<> 2026-01-01.200.json\n\n###\nPUT /b\n\n> so they say\n<b>< a</b>\n< body.bin\n.";
        let bodies: Vec<_> = parse(text, dir.path()).unwrap().into_iter().map(|(_, request)| request.body).collect();
        assert_eq!(bodies, [&b"\xff\r\n\n"[..], b"> so they say\n<b>< a</b>\n\xff\r\n\n\n."]);
    }

    #[test]
    fn rejects_invalid_and_unsupported_syntax() {
        for (text, word) in [
            ("###\n", "no request"),
            ("FETCH /x", "method"),
            ("GET {{host}}/x", "variable"),
            ("PUT /x\n\n< body.txt", "body.txt"),
            ("GET /x\n\n> {%\n client.log('x')\n%}", "not supported"),
            ("< {% request.x = 1 %}\nGET /x", "not supported"),
            ("GET /x\n\n> ./check.js", "not supported"),
            ("GET /x\n\n>>! answer.json", "not supported"),
            ("PUT /x\n\n<@ body.txt", "not supported"),
        ] {
            let error = format!("{:#}", parse(text, Path::new("/nowhere")).unwrap_err());
            assert!(error.contains(word), "{text:?}: {error}");
        }
    }
}
