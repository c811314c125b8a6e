use clap::Parser;

use super::*;

#[derive(Parser, Debug)]
#[command(args_override_self = true, no_binary_name = true)]
struct Node {
    #[command(flatten)]
    config: NodeConfig,
}

/// Parses a valid base configuration plus these flags. The error is the message.
fn node(flags: &str) -> Result<NodeConfig, String> {
    let good = "--id=1 --dir=data --peers=1=127.0.0.1:9080,2=db.example:9081,3=[::1]:9082";
    let node = Node::try_parse_from(good.split(' ').chain(flags.split_whitespace())).map_err(|e| e.to_string())?;
    node.config.validate_input().and_then(|()| node.config.validate()).map_err(|e| e.to_string())?;
    Ok(node.config)
}

/// Asserts that the flags are rejected with a message that contains both texts.
fn assert_rejected(flags: &str, names: &str, advice: &str) {
    let message = node(flags).expect_err(flags);
    assert!(message.contains(names) && message.contains(advice), "{message}");
}

#[test]
fn defaults_are_valid_and_match_flags() {
    let config = node("").unwrap();
    assert_eq!(config.settings, Settings::default());
    assert!(config.listen.ip().is_loopback() && config.peer_listen.ip().is_loopback());
    assert!(!config.bootstrap && config.module.is_none() && config.admin_listen.is_none());
    assert_eq!(config.settings.batching.mode, Batching::Adaptive);
    assert_eq!(config.settings.raft.election_max, Duration::from_millis(1200));
}

#[test]
fn env_variables_match_flag_names() {
    let command = Settings::augment_args(clap::Command::new("all"));
    for argument in command.get_arguments() {
        let variable = format!("RAFTLET_{}", argument.get_long().unwrap().to_uppercase().replace('-', "_"));
        assert_eq!(argument.get_env().unwrap(), variable.as_str());
    }
}

#[test]
fn invalid_id_and_peers_are_rejected_with_advice() {
    assert_rejected("--id=0", "--id must be 1 or higher", "--peers");
    assert_rejected("--id=4", "node 4", "must include this node");
    assert_rejected("--peers=", "node 1", "must include this node");
    assert_rejected("--peers=1=a:1,2=a:1", "nodes 1 and 2", "same address");
    assert_rejected("--peers=1=a:1,1=b:1", "node 1", "given twice");
    for pair in ["1", "x=a:1", "-1=a:1", "0=a:1"] {
        assert_rejected(&format!("--peers={pair}"), "invalid peer", "ID=HOST:PORT");
    }
    for address in ["", "host", "host:", ":9080", "host:0", "host:65536", "host:x"] {
        assert_rejected(&format!("--peers=1={address}"), "node 1", "HOST:PORT");
    }
    assert_rejected("--peer-listen=127.0.0.1:8080", "127.0.0.1:8080", "different ports");
    assert_rejected("--admin-listen=127.0.0.1:9080", "127.0.0.1:9080", "different ports");
    let peers = node("--peers=1=a:1,2=b:2,").unwrap().peers;
    assert_eq!(peers, [(1, "a:1".to_string()), (2, "b:2".to_string())].into());
}

#[test]
fn duplicate_listen_address_is_allowed_with_port_zero() {
    node("--listen=127.0.0.1:0 --peer-listen=127.0.0.1:0").unwrap();
}

#[test]
fn skip_entry_requires_index_and_16_hex_digits() {
    let skip = SkipEntry { index: 4711, checksum: *b"\x01\x23\x45\x67\x89\xab\xcd\xef" };
    assert_eq!(node("--skip-entry=4711:0123456789abcdef").unwrap().skip, [skip]);
    for text in
        ["", "4711", "4711:", ":0123456789abcdef", "x:0123456789abcdef", "1:0123456789abcde", "1:+123456789abcdef"]
    {
        assert_rejected(&format!("--skip-entry={text}"), "invalid entry", "INDEX:CHECKSUM");
    }
}

#[test]
fn limits_accept_boundary_values_and_reject_beyond() {
    for edge in [
        "--batch-max-ops=65536 --batch-max-bytes=1024 --batch-max-delay=1s",
        "--body-bytes-max=8MiB --bulk-bytes-max=16MiB --queue-bytes-max=16416KiB --replies-bytes-max=1MiB",
        "--idle-timeout=100ms --snapshot-log-bytes=64KiB --audit-interval=10ms --checkpoint-interval=0s",
        "--disk-quota=32MiB --snapshot-bandwidth=64KiB --heartbeat=100ms --election-min=300ms",
        "--disk-quota=0 --snapshot-bandwidth=0 --batching=true",
    ] {
        node(edge).unwrap_or_else(|reason| panic!("{edge}: {reason}"));
    }
    for (flags, advice) in [
        ("--batch-max-ops=0", "at least 1"),
        ("--batch-max-ops=65537", "at most 65536"),
        ("--batch-max-bytes=1023", "at least 1KiB"),
        ("--batch-max-bytes=16777217", "at most 16MiB"),
        ("--batch-max-delay=1001ms", "at most 1s"),
        ("--body-bytes-max=0", "at least 1"),
        ("--body-bytes-max=8388609", "at most 8MiB"),
        ("--bulk-bytes-max=1023", "at least 1KiB"),
        ("--queue-bytes-max=8MiB", "raise it"),
        ("--queue-bytes-max=1MiB --bulk-bytes-max=1KiB", "raise it"),
        ("--replies-bytes-max=1048575", "at least 1MiB"),
        ("--header-bytes-max=100", "at least 8KiB"),
        ("--connections-max=0", "at least 1"),
        ("--request-timeout=0s", "at least 100ms"),
        ("--snapshot-bandwidth=65535", "at least 64KiB, or 0"),
        ("--snapshot-log-bytes=65535", "at least 64KiB"),
        ("--audit-interval=9ms", "at least 10ms"),
        ("--checkpoint-interval=99ms", "at least 100ms, or 0"),
        ("--disk-quota=33554431", "at least 32MiB, or 0"),
        ("--heartbeat=9ms", "at least 10ms"),
        ("--election-min=599ms", "at least 600ms"),
        ("--election-max=600ms", "must be longer"),
        ("--batching=maybe", "on, fixed, off"),
    ] {
        let setting = flags.split('=').next().unwrap().trim_start_matches('-');
        assert_rejected(flags, setting, advice);
    }
}

#[test]
fn a_small_queue_also_bounds_the_body() {
    let body = |flags: &str| node(flags).unwrap().settings.limits.with_body_in_queue().body_bytes_max;
    let of_0_2_0 = "--queue-bytes-max=1056KiB --bulk-bytes-max=1MiB";
    assert_eq!(body(of_0_2_0), 1 << 20);
    assert_eq!(body(&format!("{of_0_2_0} --body-bytes-max=64KiB")), 64 << 10);
    assert_eq!(body(""), 2 << 20);
}

#[test]
fn sizes_and_times_have_units_and_may_not_overflow() {
    let bytes = |text: &str| size(0..=usize::MAX)(text);
    assert_eq!(bytes("65536"), Ok(65_536));
    assert_eq!(bytes("64KiB"), Ok(65_536));
    assert_eq!(bytes("2 MiB"), Ok(2 << 20));
    for text in ["", "KiB", "1MB", "-1", "1.5MiB", "99999999999999999999", "18446744073709551615GiB"] {
        assert!(bytes(text).unwrap_err().0.contains("for example 65536 or 64KiB"), "{text}");
    }
    assert_eq!(time(0..=u64::MAX)("1500us"), Ok(Duration::from_micros(1500)));
    assert!(time(0..=u64::MAX)("2").unwrap_err().0.contains("time unit needed"));
}

#[test]
fn quota_determines_log_growth_limits() {
    let mut disk = DiskConfig::default();
    assert_eq!((disk.growth_max(), disk.growth_due()), (None, u64::MAX));
    disk.quota_bytes = 96 * MIB as u64;
    assert_eq!((disk.growth_max(), disk.growth_due()), (Some(12 * MIB as u64), 6 * MIB as u64));
}
