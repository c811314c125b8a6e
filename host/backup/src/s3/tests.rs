//! Tests of endpoint configuration, and of S3 requests against a scripted mock server.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

use super::*;

const XMLNS: &str = "xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"";

/// Serves one connection after the other, until the test's process ends.
struct Mock {
    address: SocketAddr,
    /// The heads of the requests, in lower case.
    requests: Arc<Mutex<Vec<String>>>,
}

/// `respond` gets the request line and the number of earlier requests. It returns a status, extra headers and a body, or
/// `None` to drop the connection.
fn mock(respond: impl Fn(&str, usize) -> Option<(u16, &'static str, String)> + Send + 'static) -> Mock {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, requests) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
    let heads = requests.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let stream = stream.unwrap();
            let head = request(&stream);
            let first = head.lines().next().unwrap_or_default().to_owned();
            let before = heads.lock().len();
            heads.lock().push(head.to_lowercase());
            let Some((status, headers, body)) = respond(&first, before) else { continue };
            let length = format!("content-length: {}\r\n", body.len());
            // A test may set a wrong length on purpose.
            let length = if headers.contains("content-length") { "" } else { &length };
            let head = format!("HTTP/1.1 {status} x\r\nconnection: close\r\n{length}{headers}\r\n");
            let _ = (&stream).write_all((head + &body).as_bytes());
        }
    });
    Mock { address, requests }
}

/// Reads all of it, and returns its head.
fn request(stream: &TcpStream) -> String {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head).unwrap_or(0) > 0 {}
    let length = head
        .to_lowercase()
        .split_once("content-length: ")
        .map_or(0, |(_, rest)| rest.lines().next().and_then(|length| length.parse().ok()).unwrap_or(0));
    let _ = reader.take(length).read_to_end(&mut Vec::new());
    head
}

impl Mock {
    fn directory(&self, location: &str) -> Prefix {
        let endpoint = format!("http://{}", self.address);
        let variable = |name: &str| match name {
            "AWS_ACCESS_KEY_ID" => Some("our-key".to_owned()),
            "AWS_SECRET_ACCESS_KEY" => Some("our-secret".to_owned()),
            "AWS_SESSION_TOKEN" => Some("our-token".to_owned()),
            "AWS_ENDPOINT_URL" => Some(endpoint.clone()),
            _ => None,
        };
        Prefix::new(location, variable).unwrap()
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}

/// A page of the list of a directory `f/`.
fn page(names: &[&str], next: Option<&str>) -> String {
    let contents: String =
        names.iter().map(|name| format!("<Contents><Key>f/{name}</Key><Size>5</Size></Contents>")).collect();
    let next = next
        .map(|next| format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>"));
    format!(
        "<?xml version=\"1.0\"?><ListBucketResult {XMLNS}>{contents}{}</ListBucketResult>",
        next.unwrap_or_default()
    )
}

#[tokio::test]
async fn credentials_never_appear_in_urls() {
    let store = mock(|line, _| {
        let body = match line.split(' ').next().unwrap() {
            "POST" if line.contains("uploads") => CREATED.into(),
            "GET" if line.contains("list-type") => page(&[], None),
            _ => String::new(),
        };
        Some((200, "etag: \"tag\"\r\n", body))
    });
    let mut directory = store.directory("s3://b/f");
    let file = tempfile::NamedTempFile::new().unwrap();
    directory.check().await.unwrap();
    directory.put("a b", file.as_file()).await.unwrap();
    directory.get("a b", file.as_file()).await.unwrap();
    directory.delete("a b").await.unwrap();
    let requests = store.requests();
    assert_eq!(requests.len(), 6, "{requests:?}");
    for head in requests {
        let (line, headers) = head.split_once("\r\n").unwrap();
        assert!(!["x-amz", "our-", "signature"].iter().any(|word| line.contains(word)), "{line}");
        assert!(headers.contains("authorization: aws4-hmac-sha256 credential=our-key/"), "{headers}");
        assert!(headers.contains("x-amz-security-token: our-token") && !headers.contains("our-secret"), "{headers}");
    }
}

const CREATED: &str = "<InitiateMultipartUploadResult><Bucket>b</Bucket><Key>k</Key><UploadId>id</UploadId></InitiateMultipartUploadResult>";

#[tokio::test]
async fn upload_with_lost_response_succeeds_if_object_exists() {
    for (bytes, exists) in [(5, true), (4, false)] {
        let store = mock(move |line, before| match line.split(' ').next().unwrap() {
            "POST" if line.contains("uploads") => Some((200, "", CREATED.into())),
            "PUT" => Some((200, "etag: \"tag\"\r\n", String::new())),
            "POST" if before == 2 => None,
            "GET" => Some((200, "", page(&["a.snapshot"], None).replace("<Size>5", &format!("<Size>{bytes}")))),
            _ => Some((404, "", "<Error><Code>NoSuchUpload</Code></Error>".into())),
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "12345").unwrap();
        let put = store.directory("s3://b/f").put("a.snapshot", file.as_file()).await;
        assert_eq!(put.is_ok(), exists, "{put:?}");
    }
}

#[tokio::test]
async fn listing_follows_pages_and_rejects_cycles() {
    let pages = mock(|_, before| {
        let next = ["one", "two", "three"].get(before).copied();
        Some((200, "", page(&[&format!("{before}.snapshot"), "other"], next)))
    });
    let names = pages.directory("s3://b/f").list().await.unwrap();
    assert_eq!(
        names.iter().map(|(name, _)| &**name).collect::<Vec<_>>(),
        ["0.snapshot", "1.snapshot", "2.snapshot", "3.snapshot"]
    );
    // The mock eventually returns an error, so that the test terminates even if the loop isn't detected.
    for tokens in [&["one"][..], &["one", "two"]] {
        let looping = mock(|_, before| {
            let next = tokens[before % tokens.len()];
            (before < 20).then(|| (200, "", page(&[], Some(next)))).or(Some((400, "", String::new())))
        });
        let error = looping.directory("s3://b/f").list().await.unwrap_err();
        assert!(error.contains("repeats a continuation token"), "{error}");
    }
}

#[tokio::test]
async fn download_resumes_but_never_exceeds_announced_length() {
    // Each answer breaks off after five bytes. Later the store says no, so that a loop ends.
    for (last, expected) in [(2, None), (20, Some("sends more"))] {
        let store = mock(move |_, before| match before {
            0 => Some((200, "content-length: 15\r\n", "01234".into())),
            _ if before < last => Some((206, "content-length: 10\r\n", "01234".into())),
            2 => Some((206, "", "01234".into())),
            _ => Some((400, "", String::new())),
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        let got = store.directory("s3://b/f").get("a", file.as_file()).await;
        match expected {
            None => assert_eq!((got, std::fs::read(file.path()).unwrap()), (Ok(()), b"012340123401234".to_vec())),
            Some(expected) => assert!(got.as_ref().is_err_and(|reason| reason.contains(expected)), "{got:?}"),
        }
    }
}

fn directory(location: &str, variables: &[(&str, &str)]) -> Result<Prefix, String> {
    let known = [("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    let variables: Vec<_> = variables.iter().chain(&known).copied().collect();
    Prefix::new(location, |name| variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned()))
}

#[test]
fn environment_variables_select_endpoint() {
    let url = |location: &str, variables: &[(&str, &str)]| {
        directory(location, variables)
            .map(|f| format!("{} {}", f.bucket.object_url(&format!("{}x", f.prefix)), f.store.url))
    };
    let (region, endpoint) = (("AWS_REGION", "eu-west-1"), ("AWS_ENDPOINT_URL", "http://127.0.0.1:9000"));
    let amazon = "https://b.s3.eu-west-1.amazonaws.com/a/c/x https://b.s3.eu-west-1.amazonaws.com:443";
    assert_eq!(url("s3://b/a/c/", &[region]).as_deref(), Ok(amazon));
    let dots = "https://s3.eu-west-1.amazonaws.com/b.c/x https://s3.eu-west-1.amazonaws.com:443";
    assert_eq!(url("s3://b.c", &[region]).as_deref(), Ok(dots));
    let own = "http://127.0.0.1:9000/b/x http://127.0.0.1:9000";
    assert_eq!(url("s3://b/", &[region, endpoint]).as_deref(), Ok(own));
    let china = "https://b.s3.cn-north-1.amazonaws.com.cn/x https://b.s3.cn-north-1.amazonaws.com.cn:443";
    assert_eq!(url("s3://b", &[("AWS_REGION", "cn-north-1")]).as_deref(), Ok(china));
    let named = "http://b.store.example:9000/a/x http://b.store.example:9000";
    assert_eq!(url("s3://b/a", &[("AWS_ENDPOINT_URL", "http://b.store.example:9000")]).as_deref(), Ok(named));
    let before = ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:9000");
    assert_eq!(url("s3://b", &[before, ("AWS_ENDPOINT_URL", "http://other")]).as_deref(), Ok(own));
}

#[test]
fn configuration_errors_name_their_cause() {
    let error = |location: &str, variables: &[(&str, &str)]| directory(location, variables).map(drop).unwrap_err();
    assert!(error("s3://b", &[]).contains("AWS_REGION"));
    assert!(error("s3:///a", &[]).contains("no bucket"));
    assert!(error("s3://b", &[("AWS_ACCESS_KEY_ID", "")]).contains("AWS_ACCESS_KEY_ID"));
    let bundle = error("s3://b", &[("AWS_REGION", "a"), ("AWS_CA_BUNDLE", "/nowhere.pem")]);
    assert!(bundle.contains("AWS_CA_BUNDLE=/nowhere.pem: No such file"), "{bundle}");
    assert!(error("s3://b", &[("AWS_ENDPOINT_URL", "127.0.0.1:9000")]).contains("127.0.0.1:9000"));
}
