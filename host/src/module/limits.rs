//! Parses `--limit NAME=VALUE`. Nodes before 0.4.0 take only plain numbers, so units are resolved here.

use raftlet_node::{limit_names, unknown_limit};

/// Returns the limit's name and its value. A limit in bytes may have a unit.
pub fn parse(text: &str) -> Result<(String, u64), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as store_bytes_max=1GiB")?;
    if !limit_names().iter().any(|known| known == name) {
        return Err(unknown_limit(name));
    }
    let value = if name.contains("_bytes_") {
        raftlet_config::size(0..=usize::MAX)(value).map_err(|reason| reason.to_string())? as u64
    } else {
        value.replace('_', "").parse().map_err(|_| format!("{name} must be a whole number without a unit"))?
    };
    Ok((name.to_owned(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_limit_in_bytes_takes_a_unit() {
        let (sizes, counts): (Vec<_>, Vec<_>) = limit_names().into_iter().partition(|name| name.contains("bytes"));
        assert!(sizes.contains(&"store_bytes_max".into()) && counts.contains(&"fuel_per_command".into()));
        for name in sizes {
            assert_eq!(parse(&format!("{name}=2MiB")), Ok((name.clone(), 2 << 20)));
            assert_eq!(parse(&format!("{name}=4096")), Ok((name.clone(), 4096)));
            assert!(parse(&format!("{name}=2MB")).unwrap_err().contains("MiB"));
        }
        for name in counts {
            assert_eq!(parse(&format!("{name}=7_000")), Ok((name.clone(), 7_000)));
            assert!(parse(&format!("{name}=2MiB")).unwrap_err().contains("whole number"));
        }
    }
}
