//! Writes and reads frames, and maintains the checksum.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use ring::digest::{self, SHA256};

use crate::space;

const MAGIC: &[u8; 16] = b"svcnet-backup 1\n";
const MAGIC_PREFIX: &[u8] = b"svcnet-backup ";
/// Large enough for the table of contents of a host with tens of thousands of volumes.
const PAYLOAD_BYTES_MAX: usize = 8 << 20;
/// How much is written between two checks of the free space.
const CHECK_INTERVAL_BYTES: u64 = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Tag {
    Contents = b'T',
    Open = b'O',
    Data = b'D',
    Attribute = b'A',
    Close = b'C',
    End = b'E',
}

pub(crate) struct Writer {
    file: BufWriter<File>,
    /// The directory of the file.
    directory: PathBuf,
    digest: digest::Context,
    written: u64,
    next_check: u64,
}

pub(super) struct Reader {
    file: BufReader<File>,
    digest: digest::Context,
    payload: Vec<u8>,
}

impl Tag {
    fn from_byte(byte: u8) -> Option<Self> {
        let all = [
            Self::Contents,
            Self::Open,
            Self::Data,
            Self::Attribute,
            Self::Close,
            Self::End,
        ];
        all.into_iter().find(|tag| *tag as u8 == byte)
    }
}

impl Writer {
    pub(crate) fn new(file: File, directory: &Path) -> anyhow::Result<Self> {
        let mut writer = Self {
            file: BufWriter::new(file),
            directory: directory.to_path_buf(),
            digest: digest::Context::new(&SHA256),
            written: 0,
            next_check: 0,
        };
        writer.write(MAGIC)?;
        Ok(writer)
    }

    /// Writes one frame, whose payload consists of these parts.
    pub(crate) fn frame(&mut self, tag: Tag, parts: &[&[u8]]) -> anyhow::Result<()> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        ensure!(
            length <= PAYLOAD_BYTES_MAX,
            "a record of {length} bytes is too large"
        );

        self.write(&[tag as u8])?;
        let length = u32::try_from(length)?;
        self.write(&length.to_be_bytes())?;
        parts.iter().try_for_each(|part| self.write(part))
    }

    /// Writes the checksum, and syncs the file. Returns its size.
    pub(crate) fn finish(mut self) -> anyhow::Result<u64> {
        let checksum = self.digest.clone().finish();
        self.frame(Tag::End, &[checksum.as_ref()])?;
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        Ok(self.written)
    }

    fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        if self.written >= self.next_check {
            space::require(&self.directory, 0)?;
            self.next_check = self.written + CHECK_INTERVAL_BYTES;
        }

        self.digest.update(bytes);
        self.written += bytes.len() as u64;
        self.file.write_all(bytes).context("write to the backup")
    }
}

impl Reader {
    pub(super) fn new(file: File) -> anyhow::Result<Self> {
        let mut file = BufReader::new(file);
        let mut magic = Vec::new();
        file.by_ref().take(MAGIC.len() as u64).read_to_end(&mut magic)?;

        if magic.starts_with(b"svcnet-snapshot") {
            bail!("it is a snapshot of the store, which `svcnet store restore` reads");
        }
        ensure!(
            magic.starts_with(MAGIC_PREFIX),
            "it is not a file of `svcnet backup`, or it is compressed"
        );
        ensure!(magic == MAGIC, "its format needs a later version of svcnet");

        let mut digest = digest::Context::new(&SHA256);
        digest.update(MAGIC);
        Ok(Self {
            file,
            digest,
            payload: Vec::new(),
        })
    }

    /// Reads the next frame. `End` is returned only if the checksum is correct and nothing follows it.
    pub(super) fn next(&mut self) -> anyhow::Result<Tag> {
        let mut header = [0; 5];
        read_exact(&mut self.file, &mut header)?;

        let [tag, length @ ..] = header;
        let tag = Tag::from_byte(tag).context("it is corrupt (unknown record)")?;
        let length = u32::from_be_bytes(length) as usize;
        ensure!(length <= PAYLOAD_BYTES_MAX, "it is corrupt (oversized record)");

        self.payload.resize(length, 0);
        read_exact(&mut self.file, &mut self.payload)?;

        if tag == Tag::End {
            let checksum = self.digest.clone().finish();
            ensure!(
                self.payload == checksum.as_ref(),
                "it is corrupt (wrong checksum)"
            );
            ensure!(
                self.file.read(&mut [0])? == 0,
                "it is corrupt (data after its end)"
            );
        }

        self.digest.update(&header);
        self.digest.update(&self.payload);
        Ok(tag)
    }

    pub(super) fn payload(&self) -> &[u8] {
        &self.payload
    }
}

fn read_exact(file: &mut BufReader<File>, buffer: &mut [u8]) -> anyhow::Result<()> {
    match file.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => bail!("it is truncated"),
        result => Ok(result?),
    }
}
