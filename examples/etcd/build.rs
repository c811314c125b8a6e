//! Generates Rust from `etcd.proto`: a type for each message, and the tables of methods and fields that the JSON gateway uses.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

use protox::prost_reflect::{FileDescriptor, Kind, MessageDescriptor};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=etcd.proto");
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_source_info(true).open_file("etcd.proto")?;
    let file = compiler.descriptor_pool().get_file_by_name("etcd.proto").ok_or("etcd.proto wasn't compiled")?;
    let out = env::var("OUT_DIR")?;
    let tables = file.messages().map(|message| fields(&message)).collect::<String>() + &methods(&file)?;
    fs::write(Path::new(&out).join("tables.rs"), tables)?;
    Ok(prost_build::Config::new().default_package_filename("messages").compile_fds(compiler.file_descriptor_set())?)
}

fn fields(message: &MessageDescriptor) -> String {
    let fields = message.fields().map(|field| {
        let kind = match field.kind() {
            Kind::Bytes => "Bytes".into(),
            Kind::String => "String".into(),
            Kind::Bool => "Bool".into(),
            Kind::Int64 => "Int64".into(),
            Kind::Uint64 => "Uint64".into(),
            Kind::Uint32 => "Uint32".into(),
            Kind::Enum(kind) => {
                format!(
                    "Enum(&{:?})",
                    Vec::from_iter(kind.values().map(|value| (value.name().to_owned(), value.number())))
                )
            }
            Kind::Message(inner) => format!("Message(&{})", inner.name()),
            other => panic!("the gateway doesn't support fields of type {other:?}"),
        };
        let (number, name, repeated) = (field.number(), field.name(), field.is_list());
        format!("Field {{ number: {number}, name: {name:?}, kind: Kind::{kind}, repeated: {repeated} }}, ")
    });
    format!("static {}: Message = Message {{ fields: &[{}] }};\n", message.name(), fields.collect::<String>())
}

/// A service's trailing comment is its package. A method's is `query` or `command`, followed by its paths in the gateway.
fn methods(file: &FileDescriptor) -> Result<String, Box<dyn Error>> {
    let locations = &file.file_descriptor_proto().source_code_info.as_ref().ok_or("no source information")?.location;
    let comment = |path: &[i32]| {
        let location = locations.iter().find(|location| location.path == path);
        location.and_then(|location| location.trailing_comments.as_deref()).ok_or("a service or method has no comment")
    };
    let mut table = String::new();
    for service in file.services() {
        let package = comment(service.path())?.trim();
        for method in service.methods() {
            let path = format!("/{package}.{}/{}", service.name(), method.name());
            let words: Vec<&str> = comment(method.path())?.split_whitespace().collect();
            let (reads, gateway, streams) = (words[0] == "query", &words[1..], method.is_server_streaming());
            let (request, reply) = (method.input(), method.output());
            let (request, reply) = (request.name(), reply.name());
            writeln!(
                table,
                "Method {{ path: {path:?}, gateway: &{gateway:?}, reads: {reads}, streams: {streams}, request: &{request}, reply: &{reply} }},"
            )?;
        }
    }
    Ok(format!("pub static METHODS: &[Method] = &[\n{table}];\n"))
}
