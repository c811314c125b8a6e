//! Streams a snapshot to a writer: header, modules, uploads, store entries, idempotency records and footer. It buffers
//! one block, whatever the state's size. `dir.rs` manages the files.

use std::collections::BTreeMap;
use std::io::{self, Write};

use bytes::Bytes;

use super::block::{BlockWriter, DATA_BYTES_MAX, Section, checksum};
use super::pace::{Pace, SLICE_BYTES};
use super::{END, Footer, Header, MAGIC, Summary};
use crate::digest::Content;
use crate::map::Map;
use crate::{ConsistentState, Installed};

/// What a snapshot's header describes. Cloning the parts of a state for it is cheap.
#[derive(Default)]
pub(super) struct Data {
    /// By digest.
    pub code: BTreeMap<[u8; 32], Bytes>,
    pub upload_data: Vec<Bytes>,
    /// Each module's store and idempotency records.
    pub stores: Vec<(Map, Map)>,
}

struct Writer<W> {
    out: Counted<W>,
    header: Header,
    blocks: BlockWriter,
    section: Section,
    /// Bytes of the section that aren't in a block yet.
    data: Vec<u8>,
    digest: Content,
    footer: Footer,
}

/// Counts the bytes written.
struct Counted<W> {
    out: W,
    bytes: u64,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl<W: Write> Writer<W> {
    fn new(out: W, header: Header) -> io::Result<Self> {
        let mut out = Counted { out, bytes: 0 };
        let (version, encoded) = header.encode().map_err(io::Error::other)?;
        let mut start = Vec::from(MAGIC);
        start.extend(version.to_le_bytes());
        start.extend((encoded.len() as u32).to_le_bytes());
        start.extend(checksum(0, &start, &encoded).to_le_bytes());
        out.write_all(&start)?;
        out.write_all(&encoded)?;
        Ok(Writer {
            blocks: BlockWriter::new(header.id),
            digest: Content::new(&header.digest_metadata()),
            header,
            out,
            section: Section::Module,
            data: Vec::with_capacity(DATA_BYTES_MAX),
            footer: Footer::default(),
        })
    }

    /// Writes the footer and the trailer. Returns the output and a summary.
    fn finish(mut self) -> io::Result<(W, Summary)> {
        self.enter(Section::Footer)?;
        self.footer.blocks = self.blocks.count();
        self.footer.digest = self.digest.finish();
        let encoded = postcard::to_allocvec(&self.footer).map_err(io::Error::other)?;
        self.blocks.write(&mut self.out, Section::Footer, &encoded)?;
        // The length includes the trailer itself.
        let length = self.out.bytes + super::TRAILER_BYTES as u64;
        let mut trailer = Vec::from(length.to_le_bytes());
        trailer.extend(checksum(self.header.id, &trailer, END).to_le_bytes());
        trailer.extend(END);
        self.out.write_all(&trailer)?;
        self.out.flush()?;
        Ok((self.out.out, Summary::new(self.header, &self.footer, length)))
    }

    /// Begins a section, unless it is the one that is being written.
    fn enter(&mut self, section: Section) -> io::Result<()> {
        assert!(section >= self.section, "sections are written in their order");
        if section == self.section {
            return Ok(());
        }
        self.flush_block()?;
        if self.section < Section::Idempotency && section >= Section::Idempotency {
            self.digest.begin_idempotency_records();
        }
        self.section = section;
        Ok(())
    }

    fn put(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(DATA_BYTES_MAX - self.data.len()));
            self.data.extend_from_slice(now);
            bytes = later;
            if self.data.len() == DATA_BYTES_MAX {
                self.flush_block()?;
            }
        }
        Ok(())
    }

    fn record(&mut self, mount: usize, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.section == Section::Map {
            self.footer.keys += 1;
            self.footer.bytes += (key.len() + value.len()) as u64;
        } else {
            self.footer.idempotency_keys += 1;
        }
        self.put(&(key.len() as u32).to_le_bytes())?;
        self.put(&(value.len() as u32).to_le_bytes())?;
        self.put(key)?;
        self.put(value)?;
        self.digest.entry(mount, key, value);
        Ok(())
    }

    fn flush_block(&mut self) -> io::Result<()> {
        if !self.data.is_empty() {
            self.blocks.write(&mut self.out, self.section, &self.data)?;
            self.data.clear();
        }
        Ok(())
    }
}

impl Data {
    pub(super) fn of(state: &ConsistentState) -> Data {
        let mut data = Data::default();
        for mount in state.mounts.iter() {
            let Installed { active, previous, .. } = &*mount.module;
            let modules = std::iter::once(active).chain(previous);
            data.code.extend(modules.map(|module| (module.activation.digest, module.module.clone())));
            data.stores.push((mount.map.clone(), mount.idempotency.records().clone()));
        }
        data.upload_data.extend(state.uploads.0.iter().flat_map(|upload| upload.chunks.iter().cloned()));
        data
    }

    /// Writes all that isn't in one of the header's parts.
    pub(super) fn write<W: Write + Send>(&self, out: W, header: Header, pace: &mut Pace) -> io::Result<(W, Summary)> {
        let code: Vec<&Bytes> = header.modules().filter_map(|module| self.code.get(&module.digest)).collect();
        let stores: Vec<_> = self.stores.iter().enumerate().zip(header.has_stores()).filter(|(_, has)| *has).collect();
        let mut writer = Writer::new(out, header)?;
        code.into_iter().try_for_each(|module| writer.put(module))?;
        writer.enter(Section::Uploads)?;
        self.upload_data.iter().try_for_each(|chunk| writer.put(chunk))?;
        for section in [Section::Map, Section::Idempotency] {
            writer.enter(section)?;
            let mut records = stores.iter().flat_map(|((mount, (map, records)), _)| {
                if section == Section::Map { map } else { records }.iter().map(|record| (*mount, record))
            });
            pace.run(|| {
                let mut bytes = 0;
                while bytes < SLICE_BYTES
                    && let Some((mount, record)) = records.next()
                {
                    writer.record(mount, record.key(), record.value())?;
                    bytes += record.size();
                }
                Ok(bytes)
            })?;
        }
        writer.finish()
    }
}

/// Writes a whole state as one file without parts.
pub(super) fn write_state<W: Write + Send>(
    out: W,
    header: Header,
    state: &ConsistentState,
) -> io::Result<(W, Summary)> {
    Data::of(state).write(out, header, &mut Pace::none())
}

/// Writes a backup of a cluster, which has no use for unfinished uploads. Returns its size, or None for an empty state.
pub fn write_without_uploads(mut state: ConsistentState, out: impl Write + Send) -> Option<io::Result<u64>> {
    state.state.cluster.uploads = crate::Uploads::default();
    Some(write_state(out, Header::of(&state)?, &state).map(|(_, summary)| summary.file_bytes))
}
