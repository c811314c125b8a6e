//! Streams a snapshot's content to a [`Sink`], in constant memory. All validation is here: checksums, order, lengths,
//! counts, the content digest, and missing or trailing data. Invalid bytes cause an error, never a panic.

use std::io::{self, Read};
use std::path::Path;

use raftlet_program::MEMORY_BYTES_CAP;

use super::block::{BlockReader, Section, checksum, u32_at};
use super::{END, Footer, Header, MAGIC, MountHeader, SnapshotError, Summary, TRAILER_BYTES, VERSION};
use crate::digest::Content;

/// The size of the fixed prefix before the header.
const START_BYTES: usize = 20;
/// Maximum size of a module.
const MODULE_BYTES_MAX: u64 = 1 << 30;
/// Operators can raise the limits on keys, values and responses, but each has been in a module's memory.
const RECORD_BYTES_MAX: usize = MEMORY_BYTES_CAP as usize + (1 << 20);
/// A record begins with the lengths of its key and its value.
const RECORD_HEAD_BYTES: usize = 8;

/// Receives the content of a snapshot, in file order.
pub(super) trait Sink {
    /// Called before a record of this size is collected in memory.
    fn expect(&mut self, _bytes: usize) -> io::Result<()> {
        Ok(())
    }

    /// The next bytes of the modules.
    fn module(&mut self, part: &[u8]) -> io::Result<()>;
    /// The next bytes of the unfinished uploads.
    fn upload_data(&mut self, part: &[u8]) -> io::Result<()>;
    /// The next entry of a module's store. `mount` is the module's index in the header.
    fn entry(&mut self, mount: usize, key: &[u8], value: &[u8]) -> io::Result<()>;
    /// The next idempotency record of a module.
    fn idempotency_record(&mut self, mount: usize, key: &[u8], value: &[u8]) -> io::Result<()>;
}

/// Discards everything, for verification.
impl Sink for () {
    fn module(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
    fn upload_data(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
    fn entry(&mut self, _: usize, _: &[u8], _: &[u8]) -> io::Result<()> {
        Ok(())
    }
    fn idempotency_record(&mut self, _: usize, _: &[u8], _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// Why a snapshot can't be read.
#[derive(Debug)]
pub(super) enum ReadError {
    Damaged(String),
    Version(u32),
    Io(io::Error),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => ReadError::Damaged("the file is truncated".into()),
            // A sector that can't be read is damage like any other.
            _ if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
                ReadError::Damaged(format!("disk read error: {error}"))
            }
            _ => ReadError::Io(error),
        }
    }
}

impl ReadError {
    pub(super) fn at(self, path: &Path) -> SnapshotError {
        let path = path.to_owned();
        match self {
            ReadError::Damaged(reason) => SnapshotError::Damaged { path, reason },
            ReadError::Version(found) => SnapshotError::Version { path, found },
            ReadError::Io(error) => SnapshotError::Io { path, error },
        }
    }
}

pub(super) fn damaged<T>(reason: impl Into<String>) -> Result<T, ReadError> {
    Err(ReadError::Damaged(reason.into()))
}

/// A snapshot whose header was read.
pub(super) struct Reader<R> {
    input: R,
    pub(super) header: Header,
    /// Bytes before the first block.
    start: u64,
}

impl<R: Read> Reader<R> {
    pub(super) fn open(mut input: R) -> Result<Self, ReadError> {
        let mut start = [0; START_BYTES];
        input.read_exact(&mut start)?;
        if start[..8] != *MAGIC {
            return damaged("the file is not a Raftlet snapshot (wrong magic number)");
        }
        let version = u32_at(&start, 8);
        let length = u32_at(&start, 12) as usize;
        // The header holds all tokens and settings, so its size is unlimited. Reading incrementally ensures that a
        // corrupt length allocates no more than the file's size.
        let mut encoded = Vec::new();
        input.by_ref().take(length as u64).read_to_end(&mut encoded)?;
        if encoded.len() < length {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        if checksum(0, &start[..16], &encoded) != u32_at(&start, 16) {
            return damaged("header checksum mismatch");
        }
        // Checked after the checksum, so that a flipped bit isn't reported as a newer version.
        if !(1..=VERSION).contains(&version) {
            return Err(ReadError::Version(version));
        }
        let (header, rest) =
            Header::decode(version, &encoded).map_err(|e| ReadError::Damaged(format!("invalid header: {e}")))?;
        if !rest.is_empty() {
            return damaged("the header has trailing bytes");
        }
        Ok(Reader { input, header, start: (START_BYTES + length) as u64 })
    }

    /// Streams the content to the sink. The snapshot is only known to be valid when this returns `Ok`; after an error,
    /// discard whatever the sink has received.
    pub(super) fn walk(mut self, sink: &mut impl Sink) -> Result<Summary, ReadError> {
        let mut blocks = BlockReader::new(self.header.id);
        let mut sections = Sections::new(&self.header);
        let mut bytes = self.start;
        let footer: Footer = loop {
            let before = blocks.count();
            let (section, data) = blocks.read(&mut Counting { input: &mut self.input, bytes: &mut bytes })?;
            sections.enter(section)?;
            if section != Section::Footer {
                sections.take(data, sink)?;
                continue;
            }
            let (footer, rest): (Footer, _) =
                postcard::take_from_bytes(data).map_err(|e| ReadError::Damaged(format!("invalid footer: {e}")))?;
            if !rest.is_empty() || footer.blocks != before {
                return damaged("the footer does not belong to this file");
            }
            break footer;
        };
        if sections.finish(&self.header)? != footer {
            return damaged("the content does not match the footer");
        }
        self.check_end(bytes)?;
        Ok(Summary::new(self.header, &footer, bytes + TRAILER_BYTES as u64))
    }

    /// Verifies only the checksums, without decoding the content. Returns the header and the file's size.
    pub(super) fn verify_checksums(mut self) -> Result<(Header, u64), ReadError> {
        let mut blocks = BlockReader::new(self.header.id);
        let mut bytes = self.start;
        while blocks.verify_checksums(&mut Counting { input: &mut self.input, bytes: &mut bytes })?.0 != Section::Footer
        {
        }
        self.check_end(bytes)?;
        Ok((self.header, bytes + TRAILER_BYTES as u64))
    }

    fn check_end(&mut self, bytes: u64) -> Result<(), ReadError> {
        let mut trailer = [0; TRAILER_BYTES];
        self.input.read_exact(&mut trailer)?;
        let length = u64::from_le_bytes(trailer[..8].try_into().expect("8 bytes"));
        let crc = checksum(self.header.id, &trailer[..8], END);
        if length != bytes + TRAILER_BYTES as u64 || u32_at(&trailer, 8) != crc || trailer[12..] != *END {
            return damaged("invalid trailer");
        }
        if self.input.read(&mut [0])? != 0 {
            return damaged("unexpected data after the trailer");
        }
        Ok(())
    }
}

struct Counting<'a, R> {
    input: &'a mut R,
    bytes: &'a mut u64,
}

impl<R: Read> Read for Counting<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(into)?;
        *self.bytes += read as u64;
        Ok(read)
    }
}

/// The size of the record that begins with these bytes, or that of its head if they end before the head does.
fn record_bytes(start: &[u8]) -> Result<usize, ReadError> {
    let Some(head) = start.first_chunk::<RECORD_HEAD_BYTES>() else { return Ok(RECORD_HEAD_BYTES) };
    let bytes = u32_at(head, 0) as usize + u32_at(head, 4) as usize;
    if bytes > RECORD_BYTES_MAX { damaged("a record exceeds the maximum size") } else { Ok(RECORD_HEAD_BYTES + bytes) }
}

/// Reassembles and validates the sections from their blocks.
struct Sections {
    section: Section,
    /// The start of a record that continues in the next block.
    open: Vec<u8>,
    last_key: Option<Vec<u8>>,
    /// The remaining size and the expected digest of each module, in reverse order.
    modules: Vec<(u64, [u8; 32])>,
    /// The hash of the current module so far.
    module: blake3::Hasher,
    /// Each module's expected number of store entries and of idempotency records.
    records: Vec<[u64; 2]>,
    /// The module whose records are being read. `records_read` counts them.
    mount: usize,
    records_read: u64,
    upload_bytes: u64,
    digest: Content,
    footer: Footer,
    blocks: u64,
}

impl Sections {
    fn new(header: &Header) -> Self {
        let records = |(mount, has_store): (&MountHeader, bool)| {
            if has_store { [mount.keys, mount.idempotency_keys] } else { [0; 2] }
        };
        let modules: Vec<_> = header.modules().map(|active| (active.bytes, active.digest)).collect();
        Sections {
            section: Section::Module,
            open: Vec::new(),
            last_key: None,
            modules: modules.into_iter().rev().collect(),
            module: blake3::Hasher::new(),
            records: header.mounts.iter().zip(header.has_stores()).map(records).collect(),
            mount: 0,
            records_read: 0,
            upload_bytes: 0,
            digest: Content::new(&header.digest_metadata()),
            footer: Footer::default(),
            blocks: 0,
        }
    }

    fn enter(&mut self, section: Section) -> Result<(), ReadError> {
        if section < self.section {
            return damaged("the sections are out of order");
        }
        if section == self.section {
            return Ok(());
        }
        if !self.open.is_empty() {
            return damaged("a record is truncated");
        }
        self.last_key = None;
        (self.mount, self.records_read) = (0, 0);
        if self.section < Section::Idempotency && section >= Section::Idempotency {
            self.digest.begin_idempotency_records();
        }
        self.section = section;
        Ok(())
    }

    fn take(&mut self, data: &[u8], sink: &mut impl Sink) -> Result<(), ReadError> {
        self.blocks += 1;
        match self.section {
            Section::Module => {
                self.module(data)?;
                sink.module(data).map_err(ReadError::Io)
            }
            Section::Uploads => {
                self.upload_bytes += data.len() as u64;
                sink.upload_data(data).map_err(ReadError::Io)
            }
            Section::Map | Section::Idempotency => self.records(data, sink),
            Section::Footer => damaged("there is a second footer"),
        }
    }

    fn records(&mut self, mut data: &[u8], sink: &mut impl Sink) -> Result<(), ReadError> {
        let mut open = std::mem::take(&mut self.open);
        while !data.is_empty() {
            let contiguous = if open.is_empty() { data.split_off(..record_bytes(data)?) } else { None };
            if contiguous.is_none() {
                // Only a record that spans blocks is copied. Its size is known once its head is complete.
                sink.expect(record_bytes(&open)?).map_err(ReadError::Io)?;
                let missing = (record_bytes(&open)? - open.len()).min(data.len());
                open.extend_from_slice(data.split_off(..missing).expect("it has that many"));
            }
            let record = contiguous.unwrap_or(&open);
            if record.len() == record_bytes(record)? {
                let (key, value) = record[RECORD_HEAD_BYTES..].split_at(u32_at(record, 0) as usize);
                self.record(key, value, sink)?;
                open.clear();
            }
        }
        self.open = open;
        Ok(())
    }

    fn module(&mut self, mut data: &[u8]) -> Result<(), ReadError> {
        while !data.is_empty() {
            let Some((missing, digest)) = self.modules.last_mut() else {
                return damaged("there are more modules than the header lists");
            };
            check_module_bytes(*missing)?;
            let (now, later) = data.split_at(data.len().min(*missing as usize));
            self.module.update(now);
            *missing -= now.len() as u64;
            if *missing == 0 {
                if self.module.finalize() != *digest {
                    return damaged("a module does not match its digest");
                }
                self.module.reset();
                self.modules.pop();
            }
            data = later;
        }
        Ok(())
    }

    /// Returns the index of the module that owns the next record.
    fn owner(&mut self) -> Result<usize, ReadError> {
        let kind = usize::from(self.section != Section::Map);
        while let Some(records) = self.records.get(self.mount) {
            if self.records_read < records[kind] {
                self.records_read += 1;
                return Ok(self.mount);
            }
            (self.mount, self.records_read, self.last_key) = (self.mount + 1, 0, None);
        }
        damaged("there are more records than the header lists")
    }

    fn record(&mut self, key: &[u8], value: &[u8], sink: &mut impl Sink) -> Result<(), ReadError> {
        let mount = self.owner()?;
        if self.last_key.as_deref().is_some_and(|last| last >= key) {
            return damaged("the keys are out of order");
        }
        let last = self.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
        self.digest.entry(mount, key, value);
        if self.section == Section::Map {
            self.footer.keys += 1;
            self.footer.bytes += (key.len() + value.len()) as u64;
            return sink.entry(mount, key, value).map_err(ReadError::Io);
        }
        self.footer.idempotency_keys += 1;
        sink.idempotency_record(mount, key, value).map_err(ReadError::Io)
    }

    /// The footer that this content should have.
    fn finish(self, header: &Header) -> Result<Footer, ReadError> {
        if !self.modules.is_empty() {
            return damaged("a module is missing or incomplete");
        }
        let named = |kind: usize| self.records.iter().map(|records| records[kind]).sum::<u64>();
        if (self.footer.keys, self.footer.idempotency_keys) != (named(0), named(1)) {
            return damaged("records are missing");
        }
        if self.upload_bytes != header.uploads.iter().map(|upload| upload.bytes).sum::<u64>() {
            return damaged("the upload chunks do not match the header");
        }
        Ok(Footer { blocks: self.blocks, digest: self.digest.finish(), ..self.footer })
    }
}

fn check_module_bytes(bytes: u64) -> Result<(), ReadError> {
    if bytes > MODULE_BYTES_MAX { damaged("a module exceeds the maximum size") } else { Ok(()) }
}
