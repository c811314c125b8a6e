//! Strings with special characters for injection tests, and a module that emits them in every output that it controls.

use std::path::{Path, PathBuf};

use raftlet_machine::{METRICS, Replies, Reply};
use wit_component::{StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

/// Tries to end its line, and to add one that looks like a log line of the module at `/victim`.
pub const FORGERY: &str =
    "x\n1999-01-01T00:00:00Z  INFO module{at=\"/victim\"}: module: forged\r\u{1b}[2J\u{9b}2J\u{2028}\u{202e}";

/// Those that are run as JavaScript set the global `injected`.
pub const CORPUS: &[&str] = &[
    FORGERY,
    "",
    " ",
    "\"+(injected=1)+\"",
    "'+(injected=1)+'",
    "`+(globalThis.injected=1)+`",
    "${globalThis.injected=1}",
    "\\",
    "\\${globalThis.injected=1}",
    "*/ static { globalThis.injected=1 } /*",
    "a(){} static { globalThis.injected=1 } b",
    "\nglobalThis.injected=1;//",
    "\u{2028}globalThis.injected=1;//",
    "\u{2029}globalThis.injected=1;//",
    "</script><script>injected=1</script><!--",
    "<img src=x onerror=injected=1>",
    " @type {never} ",
    "\u{0}1\u{7f}\u{85}\t",
    "a 1\nraftlet_ready 7\n# EOF\n",
    "\"} 1\nraftlet_ready{a=\"",
    "raftlet_ready",
    "/other.invalid",
    "\\other.invalid",
    "\t/other.invalid",
    "../victim",
    "%2e%2E/victim",
    "#?&=%",
    "{}",
    "constructor",
    "__proto__",
    "class",
    "query",
    "parameters",
    "$ref",
    "le",
    "a-b",
    "a_b",
    "aB",
    "1",
    "é😀",
];

/// A command with so many bytes in its body traps.
pub const TRAPS: usize = 2000;
/// A command with so many schedules a request. That one fails with [`FORGERY`], as all short commands do.
pub const SCHEDULES: usize = 4000;

/// Method, path and summary: each text in each place, and ordinary routes.
fn routes() -> Vec<[String; 3]> {
    let mut routes =
        vec![["POST", "/{service}/{method}", ""].map(String::from), ["GET", "/{*rest}", ""].map(String::from)];
    for text in CORPUS.iter().copied() {
        let mut add = |route: [&str; 3]| routes.push(route.map(String::from));
        add([text, "/", text]);
        add(["GET", text, text]);
        add(["GET", &format!("/{text}"), text]);
        add(["PUT", &format!("/p/{{{text}}}/{{{text}}}/{{*{text}}}"), text]);
        add(["GET", &format!("/q?{text}=&{text}="), text]);
        add(["WORD", text, "renamed"]);
        add(["WORD", "raftlet_term", text]);
        add(["WORD", "raftlet_term", &format!("term_{text}")]);
        add(["WORD", "raftlet_fsync_seconds", &format!("fsync_{text}")]);
        add(["WORD", "raftlet_batches_sealed{reason", &format!("sealed{}{{{text}", text.len())]);
    }
    routes
}

/// The module's response to all queries. It ends in the middle of a line.
fn metrics() -> String {
    let lines = |(at, text)| {
        format!("{text}\n{text} 1\n# HELP a{at} {text}\nb{at}{{c=\"{text}\"}} 1\nd{at}{{{text}=\"e\"}} 1\n")
    };
    format!("own_metric 1\n{}cut{{a=\"", CORPUS.iter().enumerate().map(lines).collect::<String>())
}

/// The constant data of the module.
struct Memory(Vec<u8>);

impl Memory {
    /// Returns the address.
    fn put(&mut self, bytes: &[u8]) -> u32 {
        self.0.resize(self.0.len().next_multiple_of(16), 0);
        self.0.extend(bytes);
        u32::try_from(self.0.len() - bytes.len()).expect("it is small")
    }

    fn words(&mut self, words: &[u32]) -> u32 {
        self.put(&words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>())
    }

    /// Returns the address and the length.
    fn slice(&mut self, bytes: impl AsRef<[u8]>) -> [u32; 2] {
        [self.put(bytes.as_ref()), u32::try_from(bytes.as_ref().len()).expect("it is small")]
    }

    /// The same, as the arguments of a call.
    fn arguments(&mut self, text: &str) -> String {
        self.slice(text).map(|word| format!("(i32.const {word})")).concat()
    }

    /// The result of a batch with one request.
    fn reply(&mut self, reply: Reply) -> u32 {
        let archive = self.slice(Replies { replies: vec![reply] }.to_bytes());
        self.words(&archive)
    }

    fn description(&mut self, schema: u32) -> u32 {
        let routes: Vec<u32> = routes().iter().flatten().flat_map(|text| self.slice(text)).collect();
        let headers: Vec<u32> = CORPUS.iter().flat_map(|text| self.slice(text)).collect();
        let [routes, headers] = [(routes, 6), (headers, 2)]
            .map(|(words, each)| [self.words(&words), u32::try_from(words.len() / each).expect("it is small")]);
        let all = self.slice(CORPUS.concat());
        self.words(&[&all[..], &all, &[schema], &routes, &headers].concat())
    }
}

/// Writes the module into a directory, and returns its file. It takes one request at a time, and its migration fails.
pub fn module(directory: &Path, schema: u32) -> PathBuf {
    let mut memory = Memory(vec![0; 16]);
    let log = |text: &&str| format!("(call $log (i32.const 0) {})", memory.arguments(text));
    let log_all: String = CORPUS.iter().map(log).collect();
    let description = memory.description(schema);
    let done = memory.reply(Reply::status(200));
    let failed = memory.reply(Reply::status(500).with_body("text/plain", FORGERY));
    let metrics = memory.reply(Reply::status(200).with_header(METRICS, "true").with_body("text/plain", metrics()));
    let [reason, length] = memory.slice(FORGERY);
    let not_migrated = memory.words(&[1, reason, length]);
    let [name, method, path, none] = [FORGERY, "POST", "/later", ""].map(|text| memory.arguments(text));
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\{byte:02x}")).collect::<String>();
    let (data, function) = (hex(&memory.0), hex(FORGERY.as_bytes()));
    let batch = "(param i64 i64 i64 i64 i64 i64 i32) (param $bytes i32) (param i32 i32) (result i32)";
    let text = format!(
        r#"(module
  (import "raftlet:machine/store@0.1.0" "begin" (func $begin (param i32) (result i32)))
  (import "raftlet:machine/log@0.1.0" "write" (func $log (param i32 i32 i32)))
  (import "raftlet:machine/schedule@0.1.0" "put" (func $schedule (param i32 i32 i64 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32)))
  (memory (export "memory") 32)
  (data (i32.const 0) "{data}")
  (global $heap (mut i32) (i32.const 0x100000))
  (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32)
    (global.get $heap)
    (global.set $heap (i32.and (i32.add (global.get $heap) (i32.add (local.get 3) (i32.const 15))) (i32.const -16))))
  (func $log_all {log_all})
  (func $trap (@name "{function}") unreachable)
  (func (export "describe") (result i32) (call $log_all) (i32.const {description}))
  (func (export "migrate") (param i32 i32 i32) (result i32) (call $log_all) (i32.const {not_migrated}))
  (func (export "query") {batch} (drop (call $begin (i32.const 0))) (call $log_all) (i32.const {metrics}))
  (func (export "apply") {batch}
    (drop (call $begin (i32.const 0)))
    (call $log_all)
    (if (i32.gt_u (local.get $bytes) (i32.const {SCHEDULES}))
      (then (call $schedule {name} (i64.const 0) {method} {path} {none} {none} {none}) (return (i32.const {done}))))
    (if (i32.gt_u (local.get $bytes) (i32.const {TRAPS})) (then (call $trap)))
    (i32.const {failed})))"#
    );
    let mut module = wat::parse_str(text).expect("valid text");
    let mut resolve = Resolve::default();
    let package = resolve.push_str("machine.wit", include_str!("../../wit/wit/machine.wit")).expect("the contract");
    let world = resolve.select_world(&[package], Some("state-machine")).expect("its world");
    embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8).expect("a world can be encoded");
    let file = directory.join(format!("hostile-{schema}.wasm"));
    std::fs::write(&file, module).expect("written");
    file
}
