//! A node's client address.

use std::fmt;
use std::str::FromStr;

use crate::access::Access;
use crate::error::Error;

/// A node's client address, `http://HOST:PORT` or `https://HOST:PORT`, with the credentials for it. When parsed, a
/// missing scheme means plain HTTP.
#[derive(Debug, Clone)]
pub struct Url {
    /// `HOST:PORT`.
    authority: String,
    is_tls: bool,
    access: Access,
}

impl PartialEq for Url {
    fn eq(&self, other: &Self) -> bool {
        (&self.authority, self.is_tls) == (&other.authority, other.is_tls)
    }
}

impl Eq for Url {}

impl Url {
    /// Creates a plain HTTP address without credentials.
    pub fn new(host: &str, port: u16) -> Url {
        Url { authority: format!("{host}:{port}"), is_tls: false, access: Access::default() }
    }

    /// Switches to HTTPS.
    #[must_use]
    pub fn https(self) -> Url {
        Url { is_tls: true, ..self }
    }

    /// Sets the credentials.
    #[must_use]
    pub fn with_access(self, access: &Access) -> Url {
        Url { access: access.clone(), ..self }
    }

    /// Returns the credentials.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Returns the address of another node, with the same scheme and credentials.
    #[must_use]
    pub fn with_address(&self, host: &str, port: u16) -> Url {
        Url { authority: format!("{host}:{port}"), ..self.clone() }
    }

    /// The former name of [`Url::with_address`].
    #[must_use]
    pub fn elsewhere(&self, host: &str, port: u16) -> Url {
        self.with_address(host, port)
    }

    /// Returns whether the scheme is `https`.
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Without the port.
    pub(crate) fn host(&self) -> &str {
        self.authority.rsplit_once(':').map_or(&self.authority, |(host, _)| host)
    }

    /// The value of the `Host` header. It omits the scheme's default port, which matters for signed requests.
    pub(crate) fn host_header(&self) -> &str {
        let default_port = if self.is_tls { ":443" } else { ":80" };
        self.authority.strip_suffix(default_port).unwrap_or(&self.authority)
    }

    /// Returns `HOST:PORT`.
    pub fn authority(&self) -> &str {
        &self.authority
    }
}

impl FromStr for Url {
    type Err = Error;

    fn from_str(url: &str) -> Result<Url, Error> {
        let invalid = |reason: &str| Error::Invalid(format!("{url:?} {reason}; expected http://HOST:PORT"));
        let uri: hyper::Uri = url.parse().map_err(|error| invalid(&format!("is not a URL ({error})")))?;
        let (is_tls, port) = match uri.scheme_str() {
            None | Some("http") => (false, 80),
            Some("https") => (true, 443),
            Some(_) => return Err(invalid("has an unsupported scheme")),
        };
        let authority = uri.authority().ok_or_else(|| invalid("has no host"))?;
        if uri.path_and_query().is_some_and(|path| path.as_str() != "/") {
            return Err(invalid("has a path"));
        }
        if authority.as_str().contains('@') {
            return Err(invalid("has a user"));
        }
        let url = Url::new(authority.host(), authority.port_u16().unwrap_or(port));
        Ok(if is_tls { url.https() } else { url })
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_parsed_as_host_and_port() {
        let node = |url: &str| url.parse::<Url>().map(|node| node.to_string());
        assert_eq!(node("http://127.0.0.1:8080"), Ok("http://127.0.0.1:8080".into()));
        assert_eq!(node("http://[::1]:8080/"), Ok("http://[::1]:8080".into()));
        assert_eq!(node("localhost:8080"), Ok("http://localhost:8080".into()));
        assert_eq!(node("http://db.example"), Ok("http://db.example:80".into()));
        assert_eq!(node("https://db.example"), Ok("https://db.example:443".into()));
        let host = |url: &str| url.parse::<Url>().map(|node| node.host_header().to_owned());
        assert_eq!(host("https://db.example"), Ok("db.example".into()));
        assert_eq!(host("http://db.example:443"), Ok("db.example:443".into()));
        for (url, reason) in [
            ("ftp://a:1", "unsupported scheme"),
            ("http://a:1/kv", "has a path"),
            ("http://u@a:1", "has a user"),
            ("/a", "has no host"),
            ("", "not a URL"),
        ] {
            let Err(Error::Invalid(text)) = node(url) else { panic!("{url} was taken") };
            assert!(text.contains(reason), "{text}");
        }
    }
}
