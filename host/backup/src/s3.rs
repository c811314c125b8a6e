//! Backups under an S3 prefix, `s3://BUCKET/PREFIX`: endpoint configuration, listing, and multipart uploads, which make
//! an object visible only when it is complete. Credentials come only from environment variables. `s3/request.rs` sends
//! the requests.

mod request;
mod signature;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use hyper::header::{ETAG, HeaderName, HeaderValue};
use md5::{Digest as _, Md5};
use raftlet_client::{Access, Url};
use rusty_s3::actions::{CompleteMultipartUpload, CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Bucket, Credentials, UrlStyle};

use super::name::is_file;
use request::{Failure, Store, read, send};

pub const SCHEME: &str = "s3://";
/// Size of an upload part, which is held in memory. S3 requires at least 5 MiB.
const PART_BYTES: u64 = 16 << 20;
/// S3's limit on the parts of one upload.
const PARTS_MAX: u64 = 10_000;
/// Bounds a listing, at a thousand names per page.
const PAGES_MAX: usize = 10_000;
/// The variables whose values go into a signature.
const SIGNED_VARIABLES: [&str; 5] =
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"];
const CONTENT_MD5: HeaderName = HeaderName::from_static("content-md5");

pub struct Prefix {
    bucket: Bucket,
    store: Store,
    /// The prefix of all object keys: empty, or ending in `/`.
    prefix: String,
    /// Object keys and IDs of incomplete multipart uploads.
    unfinished: Vec<(String, String)>,
}

impl Prefix {
    /// `location` is an `s3://` URL, and `variable` looks up an environment variable.
    pub(crate) fn new(location: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Prefix, String> {
        let location = location.strip_prefix(SCHEME).unwrap_or(location);
        let (name, directory) = location.split_once('/').unwrap_or((location, ""));
        if name.is_empty() {
            return Err("the URL has no bucket; expected s3://BUCKET/PREFIX".into());
        }
        let directory = directory.trim_end_matches('/');
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        for name in SIGNED_VARIABLES {
            if !variable(name).is_none_or(|value| signature::is_signable(&value)) {
                return Err(format!(
                    "the environment variable {name} contains an invalid character, perhaps a line break"
                ));
            }
        }
        let required =
            |name: &str| variable(name).ok_or_else(|| format!("the environment variable {name} must be set"));
        let (key, secret) = (required("AWS_ACCESS_KEY_ID")?, required("AWS_SECRET_ACCESS_KEY")?);
        let credentials = match variable("AWS_SESSION_TOKEN") {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let endpoint = variable("AWS_ENDPOINT_URL_S3").or_else(|| variable("AWS_ENDPOINT_URL"));
        let (endpoint, region, style) = match (endpoint, region) {
            (Some(endpoint), region) => {
                let region = region.unwrap_or_else(|| "us-east-1".into());
                // Some providers support only virtual-hosted-style requests.
                match endpoint.split_once(&format!("://{name}.")) {
                    Some((scheme, host)) => (format!("{scheme}://{host}"), region, UrlStyle::VirtualHost),
                    None => (endpoint, region, UrlStyle::Path),
                }
            }
            // A wildcard certificate covers only one label, so a bucket name with dots needs path-style requests.
            (None, Some(region)) => {
                let style = if name.contains('.') { UrlStyle::Path } else { UrlStyle::VirtualHost };
                let end = if region.starts_with("cn-") { "com.cn" } else { "com" };
                (format!("https://s3.{region}.amazonaws.{end}"), region, style)
            }
            (None, None) => {
                return Err("set AWS_REGION for Amazon S3, or AWS_ENDPOINT_URL for another provider".into());
            }
        };
        let parsed = endpoint
            .parse()
            .map_err(|e| format!("the endpoint {endpoint:?} is not a valid URL: {e}; check AWS_ENDPOINT_URL"))?;
        let bucket = Bucket::new(parsed, style, name.to_owned(), region.clone());
        let bucket =
            bucket.map_err(|e| format!("the endpoint {endpoint:?} or the bucket {name:?} can't be used: {e}"))?;
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let store = Store { url: url(&bucket, variable("AWS_CA_BUNDLE"))?, credentials, region };
        Ok(Prefix { store, bucket, prefix, unfinished: Vec::new() })
    }

    /// Checks, without retries, that the endpoint is reachable, the bucket exists and the credentials are valid.
    /// Permission to list is not required.
    pub(crate) async fn check(&self) -> Result<(), String> {
        let mut list = ListObjectsV2::new(&self.bucket, None);
        list.with_prefix(self.prefix.as_str());
        list.with_max_keys(1);
        match request::send_once(&self.store, &list, &Bytes::new(), &[]).await {
            Err(failure) if !failure.is_denied() => Err(failure.text),
            _ => Ok(()),
        }
    }

    /// Names and sizes of the backups directly under the prefix.
    pub(crate) async fn list(&self) -> Result<Vec<(String, u64)>, String> {
        let (mut found, mut tokens) = (Vec::new(), Vec::<String>::new());
        while tokens.len() < PAGES_MAX {
            let mut list = ListObjectsV2::new(&self.bucket, None);
            list.with_prefix(self.prefix.as_str());
            list.with_delimiter("/");
            if let Some(next) = tokens.last() {
                list.with_continuation_token(next);
            }
            let (_, response) = send(&self.store, &list, Bytes::new(), &[]).await.map_err(|f| f.text)?;
            let page = ListObjectsV2::parse_response(&response).map_err(invalid_response)?;
            let names = page.contents.into_iter().filter_map(|object| {
                Some((object.key.strip_prefix(&self.prefix)?.to_owned(), object.size.unwrap_or_default()))
            });
            found.extend(names.filter(|(name, _)| is_file(Path::new(name))));
            let Some(next) = page.next_continuation_token else { return Ok(found) };
            if tokens.contains(&next) {
                return Err(invalid_response("the listing repeats a continuation token"));
            }
            tokens.push(next);
        }
        Err(invalid_response(format!("the listing has more than {PAGES_MAX} pages")))
    }

    /// Uploads a file atomically: after a failure, the object is absent or unchanged.
    pub(crate) async fn put(&mut self, name: &str, file: &File) -> Result<(), String> {
        let result = self.upload(name, file).await;
        if result.is_ok() {
            self.unfinished.pop();
        }
        self.abort_uploads().await;
        result.map_err(|failure| failure.text)
    }

    async fn upload(&mut self, name: &str, file: &File) -> Result<(), Failure> {
        let Prefix { bucket, store, unfinished, .. } = self;
        let key = format!("{}{name}", self.prefix);
        let bytes = file.metadata().map_err(|e| Failure::local(e.to_string()))?.len();
        let part_bytes = PART_BYTES.max(bytes.div_ceil(PARTS_MAX));

        let create = bucket.create_multipart_upload(None, &key);
        let (_, response) = send(store, &create, Bytes::new(), &[]).await?;
        let created =
            CreateMultipartUpload::parse_response(&response).map_err(|e| Failure::local(invalid_response(e)))?;
        let id = created.upload_id();
        unfinished.push((key.clone(), id.to_owned()));

        let mut tags = Vec::new();
        for number in 1..=bytes.div_ceil(part_bytes).max(1) {
            let mut part = Vec::with_capacity(part_bytes.min(bytes) as usize);
            file.take(part_bytes).read_to_end(&mut part).map_err(|e| Failure::local(e.to_string()))?;
            let digest = BASE64_STANDARD.encode(Md5::digest(&part));
            let digest = (CONTENT_MD5, HeaderValue::from_str(&digest).expect("base64"));
            let number = u16::try_from(number).expect("there are at most PARTS_MAX");
            let action = bucket.upload_part(None, &key, number, id);
            let (headers, _) = send(store, &action, part.into(), &[digest]).await?;
            let tag = headers.get(ETAG).and_then(|tag| tag.to_str().ok());
            tags.push(tag.ok_or_else(|| Failure::local(invalid_response("an uploaded part has no ETag")))?.to_owned());
        }

        let tags = || tags.iter().map(String::as_str);
        let complete = bucket.complete_multipart_upload(None, &key, id, tags());
        let list = CompleteMultipartUpload::body(complete.clone());
        match send(store, &complete, list.into(), &[]).await {
            // An earlier attempt succeeded, but its response was lost.
            Err(failure) if failure.is_missing() && self.has(name, bytes).await => Ok(()),
            result => result.map(drop),
        }
    }

    /// Whether a listing shows an object with this name and size.
    async fn has(&self, name: &str, bytes: u64) -> bool {
        let key = format!("{}{name}", self.prefix);
        let mut list = ListObjectsV2::new(&self.bucket, None);
        list.with_prefix(key.as_str());
        let Ok((_, response)) = send(&self.store, &list, Bytes::new(), &[]).await else { return false };
        let found = ListObjectsV2::parse_response(&response).map(|page| page.contents).unwrap_or_default();
        found.iter().any(|object| object.key == key && object.size == Some(bytes))
    }

    /// Aborts incomplete multipart uploads, which are invisible but use storage. Failures are retried after the next
    /// upload.
    pub async fn abort_uploads(&mut self) {
        let mut at = 0;
        while let Some((key, id)) = self.unfinished.get(at) {
            let abort = self.bucket.abort_multipart_upload(None, key, id);
            match request::send_once(&self.store, &abort, &Bytes::new(), &[]).await {
                Err(failure) if !failure.is_missing() => at += 1,
                _ => drop(self.unfinished.remove(at)),
            }
        }
    }

    /// Copies an object into a file.
    pub(crate) async fn get(&self, name: &str, mut to: &File) -> Result<(), String> {
        let key = format!("{}{name}", self.prefix);
        let get = self.bucket.get_object(None, &key);
        let take = |chunk: &[u8]| to.write_all(chunk).map_err(|e| format!("can't write the local copy: {e}"));
        read(&self.store, &get, take).await.map_err(|failure| failure.text)
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), String> {
        let key = format!("{}{name}", self.prefix);
        let delete = self.bucket.delete_object(None, &key);
        send(&self.store, &delete, Bytes::new(), &[]).await.map_err(|failure| failure.text)?;
        Ok(())
    }
}

fn invalid_response(reason: impl std::fmt::Display) -> String {
    format!("the endpoint returned an invalid S3 response: {reason}")
}

/// The URL for the bucket's requests. `authorities` is a CA file to trust instead of the system's CAs.
fn url(bucket: &Bucket, authorities: Option<String>) -> Result<Url, String> {
    let base = bucket.base_url();
    let (host, port) = (base.host_str().unwrap_or_default(), base.port_or_known_default().unwrap_or_default());
    let url = Url::new(host, port);
    if base.scheme() != "https" {
        return Ok(url);
    }
    let read = |file: String| std::fs::read(&file).map_err(|e| format!("can't read AWS_CA_BUNDLE={file}: {e}"));
    let authorities = authorities.map(read).transpose()?;
    let access = Access::default().authorities(authorities.as_deref());
    let access = access.map_err(|e| format!("{e}; set AWS_CA_BUNDLE to a file with CA certificates"))?;
    Ok(url.https().with_access(&access))
}
