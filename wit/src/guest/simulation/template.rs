//! Request templates, such as `POST /seats/{1-3}?customer={ann|bob}`.

use serde_json::Value;

use crate::guest::percent_encode;
use crate::{CALLER, Header, IDEMPOTENCY_KEY, Method, Request};

/// How many recent responses are candidates for a `{field}`.
const RESPONSES_MAX: u32 = 4;

/// A parsed template: a request line with placeholders, and optional header lines.
pub struct Template {
    parts: Vec<Part>,
    /// The fields that one earlier response must contain.
    fields: Vec<String>,
}

enum Part {
    Text(String),
    /// `{ann|bob}`
    OneOf(Vec<String>),
    /// `{1-100}`
    Number(u32, u32),
    /// `{id}`
    Field(String),
}

/// A concrete request, generated from a template.
#[derive(Clone)]
pub struct Sent {
    /// The template with its placeholders filled in.
    pub text: String,
    pub browser: Option<String>,
    pub caller: Option<String>,
    pub request: Request,
}

impl Template {
    pub fn new(text: &str) -> Template {
        let mut parts = Vec::new();
        let (mut rest, mut start) = (text, 0);
        while let Some(open) = rest[start..].find('{').map(|at| start + at) {
            let inner = &rest[open + 1..];
            // Braces that contain braces, quotes or colons are JSON, not placeholders.
            let end = inner.find(|c| "{}\":".contains(c)).filter(|end| *end > 0 && inner[*end..].starts_with('}'));
            let Some(end) = end else {
                start = open + 1;
                continue;
            };
            parts.extend([Part::Text(rest[..open].into()), Part::new(&inner[..end])]);
            (rest, start) = (&inner[end + 1..], 0);
        }
        parts.push(Part::Text(rest.into()));
        let field = |part: &Part| if let Part::Field(name) = part { Some(name.clone()) } else { None };
        Template { fields: parts.iter().filter_map(field).collect(), parts }
    }

    pub fn has_fields(&self) -> bool {
        !self.fields.is_empty()
    }

    /// Returns the number of choices for each placeholder. The first number selects the earlier response.
    pub fn choices(&self) -> Vec<u32> {
        let count = |part: &Part| match part {
            Part::OneOf(all) => Some(all.len() as u32),
            Part::Number(from, to) => Some(to - from + 1),
            Part::Text(_) | Part::Field(_) => None,
        };
        [RESPONSES_MAX].into_iter().chain(self.parts.iter().filter_map(count)).collect()
    }

    /// Fills in the template. `responses` are the objects in earlier responses, oldest first. Returns `None` if none has
    /// the required fields.
    pub fn request(&self, choices: &[u32], responses: &[Value]) -> Option<Sent> {
        let (newest, choices) = choices.split_first()?;
        let has_all = |response: &&Value| self.fields.iter().all(|name| !response[name].is_null());
        let candidates: Vec<&Value> = responses.iter().rev().filter(has_all).take(RESPONSES_MAX as usize).collect();
        let response = match candidates.len() {
            0 if self.has_fields() => return None,
            0 => &Value::Null,
            count => candidates[*newest as usize % count],
        };
        let mut choices = choices.iter();
        let mut text = String::new();
        for part in &self.parts {
            match part {
                Part::Text(part) => text += part,
                Part::OneOf(all) => text += &all[*choices.next()? as usize],
                Part::Number(from, _) => text += &(from + choices.next()?).to_string(),
                Part::Field(name) => match &response[name] {
                    Value::String(value) if text.contains(['"', '\n']) => text += value,
                    Value::String(value) => text += &percent_encode(value.as_bytes()),
                    value => text += &value.to_string(),
                },
            }
        }
        Some(Sent::new(text))
    }
}

impl Part {
    fn new(text: &str) -> Part {
        if text.contains('|') {
            return Part::OneOf(text.split('|').map(str::to_owned).collect());
        }
        let numbers = text.split_once('-').and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
        match numbers {
            Some((from, to)) if from <= to => Part::Number(from, to),
            _ => Part::Field(text.into()),
        }
    }
}

impl Sent {
    /// `ann: POST /seats/1 {"paid": true}`, and below it headers.
    fn new(text: String) -> Sent {
        let (first, below) = text.split_once('\n').unwrap_or((&text, ""));
        let (browser, line) = first.split_once(": ").filter(|(name, _)| !name.contains(' ')).unzip();
        let mut words = line.unwrap_or(first).splitn(3, ' ');
        let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let method = Method::of_name(method).filter(|_| target.starts_with('/'));
        let method = method.unwrap_or_else(|| {
            panic!("{first:?} is not a request; expected a template such as \"POST /seats/{{1-3}}\"")
        });
        let mut request = Request::new(method, target).with_body(words.next().unwrap_or_default());
        let mut caller = None;
        for header in below.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (name, value) =
                header.split_once(':').unwrap_or_else(|| panic!("{header:?} is not a header; expected NAME: VALUE"));
            match (name.to_lowercase(), value.trim()) {
                (name, value) if name == CALLER => caller = Some(value.into()),
                (name, value) => request = request.with_header(&name, value),
            }
        }
        let is_json = serde_json::from_slice::<Value>(&request.body).is_ok();
        if is_json && !request.headers.iter().any(|header| header.name == "content-type") {
            request = request.with_header("content-type", "application/json");
        }
        Sent { browser: browser.map(str::to_owned), caller, request, text }
    }

    pub fn has_key(&self) -> bool {
        self.request.headers.iter().any(|header| header.name == IDEMPOTENCY_KEY)
    }

    /// Makes the request's idempotency key unique, if it has one.
    pub fn with_unique_key(mut self, number: usize) -> Sent {
        for key in self.request.headers.iter_mut().filter(|header| header.name == IDEMPOTENCY_KEY) {
            key.value = format!("simulation-{number}").into();
        }
        self
    }

    /// Sets the caller, unless the template names one.
    pub fn or_caller(self, caller: Option<&String>) -> Sent {
        Sent { caller: self.caller.or_else(|| caller.cloned()), ..self }
    }

    /// Returns the line of test code that sends this request.
    pub fn code(&self) -> String {
        let Request { method, path, query, headers, body } = &self.request;
        let mark = if query.is_empty() { "" } else { "?" };
        let target = format!("{path}{mark}{query}");
        let is_json = headers.iter().any(|header| header.name == "content-type" && header.value == b"application/json");
        let mut code = String::from("host");
        if let Some(browser) = &self.browser {
            code += &format!(".browser({browser:?})");
        }
        let body = String::from_utf8_lossy(body);
        let is_call = is_json || body.is_empty();
        let sent = |header: &&Header| !(is_json && header.name == "content-type");
        for Header { name, value } in headers.iter().filter(sent) {
            code += &format!(".with_header({name:?}, {:?})", String::from_utf8_lossy(value));
        }
        let name = method.name();
        code + &match (is_call, &*body) {
            (true, "") => format!(".call(\"{name} {target}\", ());"),
            (true, json) => format!(".call(\"{name} {target}\", json!({json}));"),
            (false, text) => format!(".send(Request::new(Method::{method:?}, {target:?}).with_body({text:?}));"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(line: &str, choices: &[u32], responses: &[Value]) -> Option<String> {
        Template::new(line).request(choices, responses).map(|generated| generated.text)
    }

    #[test]
    fn placeholders_are_filled_and_json_is_preserved() {
        let line = r#"POST /of/{ann|bob} {"a": {"b": {1-9}}, "c": {}, "d": "{x|y z}"}"#;
        assert_eq!(Template::new(line).choices(), [RESPONSES_MAX, 2, 9, 2]);
        let text = texts(line, &[0, 1, 8, 1], &[]).unwrap();
        assert_eq!(text, r#"POST /of/bob {"a": {"b": 9}, "c": {}, "d": "y z"}"#);
    }

    #[test]
    fn fields_come_from_one_response() {
        let responses = [json!({ "id": 1, "at": "a b" }), json!({ "id": 2 }), json!({ "id": 3, "at": "c" })];
        let line = r#"PUT /{id}/{at} {"at": "{at}"}"#;
        assert_eq!(texts(line, &[0], &responses).unwrap(), r#"PUT /3/c {"at": "c"}"#);
        assert_eq!(texts(line, &[1], &responses).unwrap(), r#"PUT /1/a%20b {"at": "a b"}"#);
        assert_eq!(texts(line, &[0], &responses[1..2]), None);
    }

    #[test]
    fn request_is_formatted_as_test_code() {
        let code = |text: &str| Sent::new(text.into()).code();
        assert_eq!(code("GET /a?b=c"), r#"host.call("GET /a?b=c", ());"#);
        assert_eq!(code(r#"ann: POST /a {"b": 1}"#), r#"host.browser("ann").call("POST /a", json!({"b": 1}));"#);
        assert_eq!(code("PUT /a\nif-match: 7"), r#"host.with_header("if-match", "7").call("PUT /a", ());"#);
        assert_eq!(code("PUT /a b c"), r#"host.send(Request::new(Method::Put, "/a").with_body("b c"));"#);
        assert_eq!(Sent::new("PUT /a\nraftlet-caller: ann".into()).caller.as_deref(), Some("ann"));
    }
}
