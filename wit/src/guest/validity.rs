//! Predicts whether the host accepts a response. It fails the request and discards its writes if it doesn't.

use crate::{HOST_HEADERS, Reply};

/// Returns why the host would reject this response, if it would.
pub(crate) fn invalid_response(Reply { status, headers, .. }: &Reply) -> Option<String> {
    if !(200..=599).contains(status) {
        return Some(format!("the module returned status {status}; it must be 200 to 599"));
    }
    let host = headers.iter().find(|header| HOST_HEADERS.contains(&header.name.to_ascii_lowercase().as_str()));
    host.map(|header| format!("only the host may set the header {}", header.name))
}
