//! Generates the messages from the etcd module's `etcd.proto`.

use prost_types::field_descriptor_proto::Label;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=etcd.proto");
    let mut files = protox::compile(["etcd.proto"], ["."])?;
    // Every change has its `kv`, so the field needs no `Option`.
    let change = files.file[0].message_type.iter_mut().find(|message| message.name() == "ImportChange");
    change.ok_or("there is no ImportChange")?.field[0].set_label(Label::Required);
    Ok(prost_build::Config::new()
        .default_package_filename("messages")
        .bytes([".SnapshotResponse.blob"])
        .compile_fds(files)?)
}
