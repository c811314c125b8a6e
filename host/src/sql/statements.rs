//! Splits the shell's input into requests. A request is one statement, or all statements from `BEGIN` to `COMMIT`, because a
//! transaction can't span requests.

/// How many words of a statement tell its kind: `PRAGMA main . foreign_keys ( 0 )`.
const HEAD_WORDS: usize = 7;

#[derive(Default)]
pub struct Splitter {
    /// The input that hasn't been returned.
    text: String,
    /// How much of it has been scanned.
    scanned: usize,
    /// The first tokens of the current statement, in upper case.
    head: Vec<String>,
    /// Its last two tokens.
    last: [String; 2],
    /// Complete statements wait for a later one.
    is_holding: bool,
    has_begun: bool,
    /// The transaction began with a savepoint. It gets a `BEGIN`, so that it fails if the input ends too early.
    needs_begin: bool,
    /// The open savepoints.
    savepoints: Vec<String>,
    /// The last `PRAGMA foreign_keys`. Each request has a new connection, so it starts with this. Otherwise dropping a table would
    /// cascade although the script has turned foreign keys off.
    setting: String,
    /// The same when the current request began.
    prefix: String,
}

/// The length of the first token, comment or space. None if it isn't closed yet.
fn token_length(text: &str) -> Option<usize> {
    let is_word = |char: char| char.is_alphanumeric() || char == '_';
    let pairs = [("--", "\n"), ("/*", "*/"), ("'", "'"), ("\"", "\""), ("`", "`"), ("[", "]")];
    if let Some((start, end)) = pairs.into_iter().find(|(start, _)| text.starts_with(start)) {
        return text[start.len()..].find(end).map(|length| start.len() + length + end.len());
    }
    let first = text.chars().next()?;
    Some(if is_word(first) { text.find(|char| !is_word(char)).unwrap_or(text.len()) } else { first.len_utf8() })
}

impl Splitter {
    /// Whether no statement has begun.
    pub fn is_empty(&self) -> bool {
        self.head.is_empty() && !self.is_holding && self.scanned == self.text.len()
    }

    /// Takes a line, and returns the requests that it completes.
    pub fn push(&mut self, line: &str) -> Vec<String> {
        self.text += line;
        let mut requests = Vec::new();
        while let Some(length) = token_length(&self.text[self.scanned..]) {
            let token = &self.text[self.scanned..][..length];
            self.scanned += length;
            if token.trim().is_empty() || token.starts_with("--") || token.starts_with("/*") {
                continue;
            }
            let token = token[..token.floor_char_boundary(100)].to_uppercase();
            // A trigger's body has semicolons.
            if token == ";" && (!self.is_trigger() || self.last == [";", "END"]) {
                let is_release = self.head.first().is_some_and(|word| word == "RELEASE");
                if !self.head.is_empty() && self.end_statement() {
                    let prefix = std::mem::replace(&mut self.prefix, self.setting.clone());
                    let commit = if self.needs_begin && is_release { "COMMIT;" } else { "" };
                    let begin = if std::mem::take(&mut self.needs_begin) { "BEGIN;" } else { "" };
                    requests
                        .push(prefix + begin + self.text.drain(..std::mem::take(&mut self.scanned)).as_str() + commit);
                }
                continue;
            }
            if self.head.len() < HEAD_WORDS {
                self.head.push(token.clone());
            }
            self.last = [std::mem::take(&mut self.last[1]), token];
        }
        requests
    }

    /// Returns what is left at the end of the input, such as a statement without a semicolon.
    pub fn finish(&mut self) -> Option<String> {
        let complete = self.push("\n;").pop();
        let rest = std::mem::take(self);
        let begin = if rest.needs_begin { "BEGIN;" } else { "" };
        complete.or_else(|| (!rest.is_empty()).then(|| rest.prefix + begin + &rest.text))
    }

    fn is_trigger(&self) -> bool {
        let skipped = ["EXPLAIN", "QUERY", "PLAN", "TEMP", "TEMPORARY"];
        self.head.iter().filter(|word| !skipped.contains(&word.as_str())).take(2).eq(["CREATE", "TRIGGER"])
    }

    /// Returns whether the request is complete.
    fn end_statement(&mut self) -> bool {
        let head = std::mem::take(&mut self.head);
        let head = Vec::from_iter(head.iter().map(String::as_str));
        let name = self.last[1].trim_matches(['\'', '"', '`', '[', ']']);
        // An unknown name closes nothing, and fails the transaction.
        let named = self.savepoints.iter().rposition(|open| open == name).unwrap_or(self.savepoints.len());
        match head[..] {
            ["BEGIN", ..] => self.has_begun = true,
            ["ROLLBACK", ..] if head.contains(&"TO") => self.savepoints.truncate(named + 1),
            ["COMMIT" | "END" | "ROLLBACK", ..] => (self.has_begun, self.savepoints) = (false, Vec::new()),
            ["SAVEPOINT", ..] => {
                self.needs_begin |= !self.is_holding;
                self.savepoints.push(name.into());
            }
            ["RELEASE", ..] => self.savepoints.truncate(named),
            ["PRAGMA", "FOREIGN_KEYS", _, ..] | ["PRAGMA", _, ".", "FOREIGN_KEYS", _, ..] => {
                self.setting = head.join(" ") + ";"
            }
            _ => {}
        }
        self.is_holding = self.has_begun || !self.savepoints.is_empty();
        !self.is_holding
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_split_into_its_requests_however_its_lines_are_broken() {
        let requests = [
            "select 'a;''b', \"c;\", [d;], `e;` /* ; */;",
            " -- don't;\n select 2;",
            " CREATE TEMP TRIGGER t AFTER INSERT ON a BEGIN select case 1 when 1 then 2 end; select 3; END;",
            " BEGIN TRANSACTION; insert into a values (1); rollback to b; select 1; COMMIT;",
            " begin; savepoint a; savepoint b; release b; select 'é'; release savepoint A; end;",
            " pragma foreign_keys;",
            " select 4 -- no semicolon",
        ];
        for separator in [" ", " \n"] {
            let requests = requests.map(|request| {
                request.replace("; ", &format!(";{separator}")).replace("a;", &format!("a{separator};"))
            });
            let mut splitter = Splitter::default();
            let mut found: Vec<_> =
                requests.concat().split_inclusive('\n').flat_map(|line| splitter.push(line)).collect();
            found.extend(splitter.finish().map(|rest| rest.trim_end_matches("\n;").into()));
            assert_eq!(found, requests);
            assert_eq!((splitter.push("; -- nothing\n"), splitter.finish()), (vec![], None));
        }
    }

    #[test]
    fn a_setting_of_foreign_keys_lasts_for_the_script() {
        let mut splitter = Splitter::default();
        let requests = splitter.push("pragma foreign_keys=off;select 1;begin;pragma main.foreign_keys(1);end;select 2");
        let off = "PRAGMA FOREIGN_KEYS = OFF;";
        assert_eq!(requests[1..], [format!("{off}select 1;"), format!("{off}begin;pragma main.foreign_keys(1);end;")]);
        assert_eq!(splitter.finish().as_deref(), Some("PRAGMA MAIN . FOREIGN_KEYS ( 1 );select 2\n;"));
    }
}
