//! Encodes and sends the SMB requests that operate on an open file.

use std::net::IpAddr;

use futures::{StreamExt, TryStreamExt, stream};

use super::{
    client::{Opened, Tree},
    error::SmbError,
    types::{Command, CreateRequest, FileAttributes, FileId, LockElement, LockSequence, OplockLevel},
    wire::{self, Body, Response, utf16},
};

/// In a compound, the FileId of the open that its CREATE makes. In an IOCTL, no file.
const NO_FILE: FileId = FileId { persistent: u64::MAX, volatile: u64::MAX };

const FILE_RENAME_INFORMATION: u8 = 10;
const FILE_DISPOSITION_INFORMATION: u8 = 13;

/// What a compound does between its CREATE and its CLOSE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Visit {
    /// Nothing.
    Nothing,
    /// Asks for the file's size and number of links.
    Query,
    /// Lists the directory.
    List,
    /// Reads the start of the file, up to this many bytes.
    Read(u32),
    /// Renames the file to this path.
    Rename(String),
    /// Deletes the file.
    Delete,
}

impl Tree {
    /// Opens a file, uses it and closes it in one compound, as macOS does. Returns the data that were read,
    /// or the names that were listed, one on each line.
    pub async fn visit(&self, request: &CreateRequest, visit: &Visit) -> Result<Vec<u8>, SmbError> {
        const FILE_NAMES_INFORMATION: u8 = 12;
        let pattern = utf16("*");
        let list = Body::default().u16(33).u8(FILE_NAMES_INFORMATION).u8(0).u32(0).file_id(NO_FILE);
        let list = list.u16(64 + 32).u16_len(pattern.len()).u32(65536).bytes(&pattern);
        let middle = match visit {
            Visit::Nothing => None,
            Visit::Query => Some((Command::QueryInfo, query_standard(NO_FILE))),
            Visit::List => Some((Command::QueryDirectory, list)),
            Visit::Read(len) => Some((Command::Read, read(NO_FILE, 0, *len))),
            Visit::Rename(to) => {
                Some((Command::SetInfo, set_info(NO_FILE, FILE_RENAME_INFORMATION, &rename(to, false))))
            }
            Visit::Delete => Some((Command::SetInfo, set_info(NO_FILE, FILE_DISPOSITION_INFORMATION, &[1]))),
        };
        let parts =
            [Some((Command::Create, wire::create(request))), middle, Some((Command::Close, close(NO_FILE)))];
        let responses = self.compound(parts.into_iter().flatten().collect()).await?;
        Ok(match visit {
            Visit::List => wire::names(&responses[1])?.join("\n").into(),
            Visit::Read(_) => wire::read_data(&responses[1])?.into(),
            _ => Vec::new(),
        })
    }

    /// The addresses that the server offers for further channels (MS-SMB2 2.2.32.5).
    pub async fn network_interfaces(&self) -> Result<Vec<IpAddr>, SmbError> {
        const FSCTL_QUERY_NETWORK_INTERFACE_INFO: u32 = 0x0014_01FC;
        const IPV4: u8 = 2;
        let response =
            self.call(Command::Ioctl, fsctl(NO_FILE, FSCTL_QUERY_NETWORK_INTERFACE_INFO, &[])).await?;
        let (entries, _) = wire::ioctl_output(&response)?.as_chunks::<152>();
        let address = |entry: &[u8; 152]| match entry[24] {
            IPV4 => IpAddr::from(std::array::from_fn::<_, 4, _>(|at| entry[28 + at])),
            _ => IpAddr::from(std::array::from_fn::<_, 16, _>(|at| entry[32 + at])),
        };
        Ok(entries.iter().map(address).collect())
    }
}

impl Opened {
    /// Waits until a file in this directory is made, renamed or deleted (MS-SMB2 2.2.35).
    pub async fn name_changes(&self) -> Result<(), SmbError> {
        const FILE_NOTIFY_CHANGE_FILE_NAME: u32 = 0x1;
        let body = Body::default().u16(32).u16(0).u32(4096).file_id(self.file_id());
        self.tree.call(Command::ChangeNotify, body.u32(FILE_NOTIFY_CHANGE_FILE_NAME).u32(0)).await.map(drop)
    }

    /// Reads up to `len` bytes (MS-SMB2 2.2.19).
    pub async fn read(&self, offset: u64, len: u32) -> Result<Vec<u8>, SmbError> {
        let body = read(self.file_id(), offset, len);
        let response = self.tree.transfer(Command::Read, body, len as usize).await?;
        wire::read_data(&response).map(<[u8]>::to_vec)
    }

    /// Writes data, and returns the number of bytes written (MS-SMB2 2.2.21).
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<u32, SmbError> {
        const DATA_OFFSET: u16 = 64 + 48;
        let body = Body::default()
            .u16(49)
            .u16(DATA_OFFSET)
            .u32_len(data.len())
            .u64(offset)
            .file_id(self.file_id())
            .u32(0) // Channel
            .u32(0) // RemainingBytes
            .u32(0) // WriteChannelInfo
            .u32(0) // Flags
            .bytes(data);
        let response = self.tree.transfer(Command::Write, body, data.len()).await?;
        wire::write_count(&response)
    }

    /// Splits `data` into WRITE requests of `write_len` bytes, and keeps up to `in_flight` of them
    /// outstanding at a time.
    pub async fn write_pipelined(
        &self,
        offset: u64,
        data: &[u8],
        write_len: usize,
        in_flight: usize,
    ) -> Result<(), SmbError> {
        let writes = stream::iter((0..data.len()).step_by(write_len))
            .map(|start| self.write(offset + start as u64, &data[start..data.len().min(start + write_len)]));
        writes.buffer_unordered(in_flight).map_ok(drop).try_collect().await
    }

    /// Asks the server to put the file's changes on stable storage (MS-SMB2 2.2.17).
    pub async fn flush(&self) -> Result<(), SmbError> {
        let body = Body::default().u16(24).u16(0).u32(0).file_id(self.file_id());
        self.tree.call(Command::Flush, body).await.map(drop)
    }

    /// Asks the server to copy up to 1 MiB from `source` into this file (MS-SMB2 2.2.31.1). `source` must
    /// have been opened in the same session.
    pub async fn copy_chunk(
        &self,
        source: &Self,
        source_offset: u64,
        offset: u64,
        len: u32,
    ) -> Result<(), SmbError> {
        const FSCTL_SRV_REQUEST_RESUME_KEY: u32 = 0x0014_0078;
        const FSCTL_SRV_COPYCHUNK_WRITE: u32 = 0x0014_80F2;
        let response = source.fsctl(FSCTL_SRV_REQUEST_RESUME_KEY, &[]).await?;
        let source_key = wire::resume_key(&response)?;
        let input = Body::default()
            .bytes(&source_key)
            .u32(1) // ChunkCount
            .u32(0)
            .u64(source_offset)
            .u64(offset)
            .u32(len)
            .u32(0);
        self.fsctl(FSCTL_SRV_COPYCHUNK_WRITE, &input.0).await.map(drop)
    }

    /// Marks the file as sparse (MS-FSCC 2.3.83).
    pub async fn set_sparse(&self) -> Result<(), SmbError> {
        const FSCTL_SET_SPARSE: u32 = 0x0009_00C4;
        self.fsctl(FSCTL_SET_SPARSE, &[true.into()]).await.map(drop)
    }

    /// Fills a range with zeros. The size of the file stays the same (MS-FSCC 2.3.85).
    pub async fn set_zero_data(&self, offset: u64, len: u64) -> Result<(), SmbError> {
        const FSCTL_SET_ZERO_DATA: u32 = 0x0009_80C8;
        self.fsctl(FSCTL_SET_ZERO_DATA, &Body::default().u64(offset).u64(offset + len).0).await.map(drop)
    }

    /// Locks or unlocks several byte ranges in a single LOCK request.
    pub async fn lock(&self, elements: &[LockElement]) -> Result<(), SmbError> {
        self.lock_with_sequence(elements, LockSequence::NONE).await
    }

    /// Like [`Self::lock`], but with a lock sequence, by which the server detects a repeated request (MS-SMB2
    /// 2.2.26).
    pub async fn lock_with_sequence(
        &self,
        elements: &[LockElement],
        sequence: LockSequence,
    ) -> Result<(), SmbError> {
        let sequence = (u32::from(sequence.index) << 4) | u32::from(sequence.number & 0xF);
        let mut body = Body::default().u16(48).u16_len(elements.len()).u32(sequence).file_id(self.file_id());
        for element in elements {
            body = body.u64(element.offset).u64(element.length).u32(element.flags).u32(0);
        }
        self.tree.call(Command::Lock, body).await.map(drop)
    }

    /// Renames the file to a path below the share (MS-FSCC 2.4.42.2).
    pub async fn rename(&self, new_path: &str, replace: bool) -> Result<(), SmbError> {
        self.set_info(FILE_RENAME_INFORMATION, &rename(new_path, replace)).await
    }

    /// Sets whether the file is deleted when its last open is closed (MS-FSCC 2.4.11).
    pub async fn set_delete_pending(&self, delete_pending: bool) -> Result<(), SmbError> {
        self.set_info(FILE_DISPOSITION_INFORMATION, &[delete_pending.into()]).await
    }

    /// Truncates the file, or extends it with zeros (MS-FSCC 2.4.13).
    pub async fn set_end_of_file(&self, len: u64) -> Result<(), SmbError> {
        const FILE_END_OF_FILE_INFORMATION: u8 = 20;
        self.set_info(FILE_END_OF_FILE_INFORMATION, &len.to_le_bytes()).await
    }

    /// Reserves `len` bytes of space for the file. If the file is longer than `len`, it is truncated (MS-FSCC
    /// 2.4.4).
    pub async fn set_allocation_size(&self, len: u64) -> Result<(), SmbError> {
        const FILE_ALLOCATION_INFORMATION: u8 = 19;
        self.set_info(FILE_ALLOCATION_INFORMATION, &len.to_le_bytes()).await
    }

    /// Asks for the free space of the file's volume, and drops the result (MS-SMB2 2.2.37; MS-FSCC 2.5.8).
    pub async fn query_free_space(&self) -> Result<(), SmbError> {
        // After StructureSize come InfoType, FileInfoClass and OutputBufferLength. The request has no input
        // buffer.
        let body = Body::default().u16(41).u8(2).u8(3).u32(24).bytes(&[0; 16]).file_id(self.file_id()).u8(0);
        self.tree.call(Command::QueryInfo, body).await.map(drop)
    }

    /// Asks for the file's size and number of links, and drops the result.
    pub async fn query(&self) -> Result<(), SmbError> {
        self.tree.call(Command::QueryInfo, query_standard(self.file_id())).await.map(drop)
    }

    /// Replaces the file's attributes.
    pub async fn set_attributes(&self, attributes: FileAttributes) -> Result<(), SmbError> {
        self.set_basic_info(0, attributes).await
    }

    /// Sets the time of the last write, in seconds since 1970 (MS-FSCC 2.4.7).
    pub async fn set_last_write_time(&self, seconds: u32) -> Result<(), SmbError> {
        // FILETIME (MS-DTYP 2.3.3) counts units of 100 ns since 1601.
        const SECONDS_FROM_1601_TO_1970: u64 = 11_644_473_600;
        const TICKS_PER_SECOND: u64 = 10_000_000;
        let time = (u64::from(seconds) + SECONDS_FROM_1601_TO_1970) * TICKS_PER_SECOND;
        self.set_basic_info(time, FileAttributes(0)).await
    }

    /// Acknowledges an oplock break. Afterwards, the oplock level of this open is at most `level` (MS-SMB2
    /// 2.2.24.1).
    pub async fn acknowledge_oplock_break(&self, level: OplockLevel) -> Result<(), SmbError> {
        let body = Body::default().u16(24).u8(level as u8).u8(0).u32(0).file_id(self.file_id());
        self.tree.call(Command::OplockBreak, body).await.map(drop)
    }

    /// Closes the open (MS-SMB2 2.2.15).
    pub async fn close(&self) -> Result<(), SmbError> {
        self.tree.call(Command::Close, close(self.file_id())).await.map(drop)
    }

    /// SET_INFO with FileBasicInformation (MS-SMB2 2.2.39; MS-FSCC 2.4.7). Zero leaves a field unchanged.
    async fn set_basic_info(&self, last_write_time: u64, attributes: FileAttributes) -> Result<(), SmbError> {
        const FILE_BASIC_INFORMATION: u8 = 4;
        let information = Body::default()
            .u64(0) // CreationTime
            .u64(0) // LastAccessTime
            .u64(last_write_time)
            .u64(0) // ChangeTime
            .u32(attributes.0)
            .u32(0); // Reserved
        self.set_info(FILE_BASIC_INFORMATION, &information.0).await
    }

    /// SET_INFO (MS-SMB2 2.2.39).
    async fn set_info(&self, class: u8, information: &[u8]) -> Result<(), SmbError> {
        let body = set_info(self.file_id(), class, information);
        self.tree.transfer(Command::SetInfo, body, information.len()).await.map(drop)
    }

    /// IOCTL (MS-SMB2 2.2.31).
    async fn fsctl(&self, code: u32, input: &[u8]) -> Result<Response, SmbError> {
        let body = fsctl(self.file_id(), code, input);
        self.tree.call(Command::Ioctl, body).await
    }
}

fn read(file: FileId, offset: u64, len: u32) -> Body {
    Body::default()
        .u16(49)
        .u8(0)
        .u8(0)
        .u32(len)
        .u64(offset)
        .file_id(file)
        .u32(0) // MinimumCount
        .u32(0) // Channel
        .u32(0) // RemainingBytes
        .u32(0) // ReadChannelInfo
        .u8(0) // the one byte of Buffer that must be there
}

fn set_info(file: FileId, class: u8, information: &[u8]) -> Body {
    const INFO_FILE: u8 = 1;
    const BUFFER_OFFSET: u16 = 64 + 32;
    Body::default()
        .u16(33)
        .u8(INFO_FILE)
        .u8(class)
        .u32_len(information.len())
        .u16(BUFFER_OFFSET)
        .u16(0)
        .u32(0) // AdditionalInformation
        .file_id(file)
        .bytes(information)
}

fn fsctl(file: FileId, code: u32, input: &[u8]) -> Body {
    const INPUT_OFFSET: u32 = 64 + 56;
    const OUTPUT_LEN_MAX: u32 = 65536;
    const IS_FSCTL: u32 = 1;
    Body::default()
        .u16(57)
        .u16(0)
        .u32(code)
        .file_id(file)
        .u32(INPUT_OFFSET)
        .u32_len(input.len())
        .u32(0) // MaxInputResponse
        .u32(0) // OutputOffset
        .u32(0) // OutputCount
        .u32(OUTPUT_LEN_MAX)
        .u32(IS_FSCTL)
        .u32(0)
        // StructureSize includes one byte of the buffer, so send a zero byte if there is no input.
        .bytes(if input.is_empty() { &[0] } else { input })
}

fn rename(new_path: &str, replace: bool) -> Vec<u8> {
    let name = utf16(new_path);
    Body::default().u8(replace.into()).bytes(&[0; 7]).u64(0).u32_len(name.len()).bytes(&name).0
}

/// QUERY_INFO for FileStandardInformation (MS-SMB2 2.2.37; MS-FSCC 2.4.47).
fn query_standard(file: FileId) -> Body {
    Body::default().u16(41).u8(1).u8(5).u32(24).bytes(&[0; 16]).file_id(file).u8(0)
}

fn close(file: FileId) -> Body {
    Body::default().u16(24).u16(0).u32(0).file_id(file)
}
