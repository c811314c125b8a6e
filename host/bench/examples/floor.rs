//! The fsync-only baseline for benchmarks: an HTTP server that appends request bodies to a file with group commit,
//! without consensus or modules. `cargo xtask bench` runs three of them.
//!
//!     floor 127.0.0.1:8080 FILE

use std::convert::Infallible;
use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Parser;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

#[derive(Parser)]
struct Options {
    address: SocketAddr,
    file: PathBuf,
}

struct Write {
    body: Bytes,
    done: oneshot::Sender<()>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let Options { address, file } = Options::parse();
    let file = File::create(file)?;
    let listener = TcpListener::bind(address).await?;
    let (writes, waiting) = mpsc::unbounded_channel();
    std::thread::spawn(move || group_commit(file, waiting));
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let writes = writes.clone();
        let respond = service_fn(move |request| respond(request, writes.clone()));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), respond));
    }
}

async fn respond(
    request: Request<Incoming>,
    writes: mpsc::UnboundedSender<Write>,
) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let body = request.into_body().collect().await?.to_bytes();
    let (done, synced) = oneshot::channel();
    let _ = writes.send(Write { body, done });
    // The writer ends the process when it fails.
    let _ = synced.await;
    Ok(Response::default())
}

/// Writes all queued bodies with one fsync.
fn group_commit(mut file: File, mut waiting: mpsc::UnboundedReceiver<Write>) -> Infallible {
    loop {
        let mut group = vec![waiting.blocking_recv().expect("the server has a sender")];
        group.extend(std::iter::from_fn(|| waiting.try_recv().ok()));
        let bytes: Vec<u8> = group.iter().flat_map(|write| &*write.body).copied().collect();
        if let Err(error) = file.write_all(&bytes).and_then(|()| file.sync_data()) {
            eprintln!("error: {error}");
            std::process::exit(1);
        }
        for write in group {
            // The client may have gone.
            let _ = write.done.send(());
        }
    }
}
