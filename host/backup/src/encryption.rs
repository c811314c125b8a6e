//! Streaming encryption of backups in the `age` format, so that `age -d` can also decrypt them. An encrypted file is
//! recognized by its header, not its name.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _};
use std::path::Path;

use age::x25519::Recipient;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile};
use raftlet_program::Rejection;

const MAGIC: &[u8] = b"age-encryption.org/";
/// Read or written at once.
const BUFFER_BYTES: usize = 256 << 10;
/// Parsing a header takes quadratic time. One recipient needs about a hundred bytes.
pub const RECIPIENTS_MAX: usize = 1_000;
const HEADER_BYTES_MAX: usize = 128 << 10;
/// The prefixes of a header's recipient lines and of its last line.
const RECIPIENT: &[u8] = b"-> ";
const END: &[u8] = b"---";

/// The prefixes of post-quantum public and private keys, which are not supported.
const POST_QUANTUM: [&str; 2] = ["age1pq1", "AGE-SECRET-KEY-PQ-1"];
const KEYGEN: &str = "create one with `age-keygen -pq=false` (before age 1.3, `age-keygen`)";

/// Reads the value of `--recipient`.
pub fn recipient(text: &str) -> Result<Recipient, Rejection> {
    if text.starts_with(POST_QUANTUM[0]) {
        return Err(format!("post-quantum keys (age1pq1...) aren't supported, only X25519 ones: {KEYGEN}").into());
    }
    text.parse().map_err(|reason| format!("{reason}; give an X25519 public key, age1...: {KEYGEN}").into())
}

pub fn is_encrypted(file: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(file)?.take(MAGIC.len() as u64).read_to_end(&mut start)?;
    Ok(start == MAGIC)
}

/// Checks that the header is within the limits on size and recipients.
fn check_header(file: &File) -> Result<(), String> {
    let mut header = BufReader::new(file.take(HEADER_BYTES_MAX as u64));
    let (mut line, mut recipients) = (Vec::new(), 0);
    loop {
        line.clear();
        header.read_until(b'\n', &mut line).map_err(|e| e.to_string())?;
        if line.starts_with(END) {
            return Ok(());
        }
        if !line.ends_with(b"\n") {
            return Err(format!("invalid encrypted file: its header doesn't end within {HEADER_BYTES_MAX} bytes"));
        }
        recipients += usize::from(line.starts_with(RECIPIENT));
        // age adds one dummy ("grease") recipient.
        if recipients > RECIPIENTS_MAX + 1 {
            return Err(format!("the file has more than {RECIPIENTS_MAX} recipients; decrypt it with `age -d`"));
        }
    }
}

/// Encrypts a file so that any one of the recipients can decrypt it.
pub fn encrypt(from: &Path, to: &File, recipients: &[Recipient]) -> io::Result<()> {
    let recipients = recipients.iter().map(|recipient| recipient as &dyn age::Recipient);
    // `Debug`, because the macro behind age's `Display` generates different code in each build.
    let encryptor = Encryptor::with_recipients(recipients).map_err(|e| io::Error::other(format!("{e:?}")))?;
    let mut out = encryptor.wrap_output(BufWriter::with_capacity(BUFFER_BYTES, to))?;
    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, File::open(from)?), &mut out)?;
    out.finish()?.flush()
}

/// Decrypts a file with an identity file from age-keygen.
///
/// # Errors
/// After an error, the partial output must be discarded.
pub(crate) fn decrypt(from: &Path, to: &File, identity: &Path) -> Result<(), String> {
    let is_post_quantum = |text: String| text.lines().any(|line| line.starts_with(POST_QUANTUM[1]));
    if std::fs::read_to_string(identity).is_ok_and(is_post_quantum) {
        return Err(format!(
            "{} contains a post-quantum key, which isn't supported; decrypt the backup with `age -d -i {0}`",
            identity.display()
        ));
    }
    let identities = IdentityFile::from_file(identity.display().to_string())
        .and_then(|file| file.into_identities().map_err(|e| io::Error::other(e.to_string())));
    let identities = identities.map_err(|e| format!("the identity {} can't be used: {e}", identity.display()))?;
    let mut source = File::open(from).map_err(|e| e.to_string())?;
    check_header(&source)?;
    source.rewind().map_err(|e| e.to_string())?;
    let decryptor = Decryptor::new_buffered(BufReader::with_capacity(BUFFER_BYTES, source));
    let decrypted = decryptor.and_then(|d| d.decrypt(identities.iter().map(|identity| &**identity)));
    let mut plain = decrypted.map_err(|e| match e {
        DecryptError::NoMatchingKeys => {
            format!("the backup was not encrypted for the key in {}; check --identity", identity.display())
        }
        other => format!("can't decrypt the backup: {other}"),
    })?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, to);
    io::copy(&mut plain, &mut out).and_then(|_| out.flush()).map_err(|e| format!("can't decrypt the backup: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn decryption_requires_recipient_key_and_complete_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let (recipient_key, other) = (age::x25519::Identity::generate(), age::x25519::Identity::generate());
        for (name, identity) in [("ours", &recipient_key), ("other", &other)] {
            fs::write(file(name), age::secrecy::ExposeSecret::expose_secret(&identity.to_string())).unwrap();
        }
        let plain: Vec<u8> = (0..200_000_u32).map(|n| (n % 251) as u8).collect();
        fs::write(file("plain"), &plain).unwrap();
        encrypt(&file("plain"), &File::create(file("sealed")).unwrap(), &[recipient_key.to_public()]).unwrap();
        assert!(is_encrypted(&file("sealed")).unwrap() && !is_encrypted(&file("plain")).unwrap());

        let open = |sealed: &str, identity: &str| {
            decrypt(&file(sealed), &File::create(file("opened")).unwrap(), &file(identity))?;
            Ok::<_, String>(fs::read(file("opened")).unwrap())
        };
        assert_eq!(open("sealed", "ours"), Ok(plain));
        let error = open("sealed", "other").unwrap_err();
        assert!(error.contains("not encrypted for the key"), "{error}");
        let sealed = fs::read(file("sealed")).unwrap();
        fs::write(file("cut"), &sealed[..sealed.len() - 1]).unwrap();
        assert!(open("cut", "ours").is_err());
        // Truncated at a chunk boundary.
        fs::write(file("cut"), &sealed[..sealed.len() - sealed.len() % (64 << 10)]).unwrap();
        assert!(open("cut", "ours").is_err());
        assert!(open("sealed", "plain").unwrap_err().contains("can't be used"));
    }

    #[test]
    fn unsupported_key_types_are_reported() {
        let error = recipient(&format!("age1pq1{}", "q".repeat(1951))).unwrap_err();
        assert!(
            error.to_string().contains("post-quantum") && error.to_string().contains("age-keygen -pq=false"),
            "{error}"
        );
        assert!(recipient("age1x").unwrap_err().to_string().contains("age-keygen -pq=false"));
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        fs::write(&key, "# public key: age1pq1qqqq\nAGE-SECRET-KEY-PQ-1QQQQ\n").unwrap();
        let error = decrypt(&key, &File::create(dir.path().join("out")).unwrap(), &key).unwrap_err();
        assert!(error.contains("post-quantum") && error.contains("age -d"), "{error}");
    }

    #[test]
    fn header_size_and_recipient_count_are_limited() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        let recipient_key = age::x25519::Identity::generate();
        fs::write(file("key"), age::secrecy::ExposeSecret::expose_secret(&recipient_key.to_string())).unwrap();
        fs::write(file("plain"), "plain").unwrap();
        let open = |sealed: &str| decrypt(&file(sealed), &File::create(file("opened")).unwrap(), &file("key"));
        encrypt(&file("plain"), &File::create(file("most")).unwrap(), &vec![recipient_key.to_public(); RECIPIENTS_MAX])
            .unwrap();
        assert_eq!(open("most"), Ok(()));
        assert_eq!(fs::read(file("opened")).unwrap(), b"plain");

        let recipient = "-> X25519 nobody\n\n";
        let end = "--- AAAA\n";
        for (header, word) in [
            (recipient.repeat(RECIPIENTS_MAX + 2) + end, "more than 1000 recipients"),
            (recipient.repeat(1_000_000), "more than 1000 recipients"),
            (format!("-> X25519 {}\n\n{end}", "a".repeat(HEADER_BYTES_MAX)), "end within"),
            (recipient.into(), "end within"),
        ] {
            fs::write(file("other"), format!("age-encryption.org/v1\n{header}")).unwrap();
            let error = open("other").unwrap_err();
            assert!(error.contains(word), "{error}");
        }
    }
}
