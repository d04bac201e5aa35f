//! Small packs that stand for much data. Each is read by a process of its own, which measures its memory.

use flate2::Compression;
use flate2::write::ZlibEncoder;
use gix::odb::pack::data::DecodeLimits;
use gix::odb::pack::data::entry::Header;

use super::*;

const MIB: usize = 1 << 20;
/// Tells the measuring process what to read: the address of a repository, or the path of a pack.
const SOURCE: &str = "SKEP_TEST_GIT_SOURCE";

#[derive(Default)]
struct PackWriter {
    entries: Vec<u8>,
    count: u32,
}

impl PackWriter {
    /// Adds an entry, and returns its position.
    fn add(&mut self, header: Header, data: &[u8]) -> usize {
        let position = self.entries.len();
        header.write_to(data.len() as u64, &mut self.entries).unwrap();
        let mut encoder = ZlibEncoder::new(&mut self.entries, Compression::fast());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap();
        self.count += 1;
        position
    }

    fn object(&mut self, header: Header, data: &[u8]) -> ObjectId {
        self.add(header, data);
        gix::objs::compute_hash(HASH, header.as_kind().unwrap(), data).unwrap()
    }

    /// Adds a delta whose result has `size` bytes: copies of the start of the base, and one byte that makes it unique.
    fn delta(&mut self, base: usize, base_size: usize, size: usize) -> usize {
        self.delta_with(Header::OfsDelta { base_distance: (self.entries.len() - base) as u64 }, base_size, size)
    }

    fn delta_with(&mut self, header: Header, base_size: usize, size: usize) -> usize {
        let mut data = Vec::new();
        for mut number in [base_size + 1, size + 1] {
            while number >= 0x80 {
                data.push(number as u8 | 0x80);
                number >>= 7;
            }
            data.push(number as u8);
        }
        // The instruction without arguments copies 64 KiB.
        data.extend(std::iter::repeat_n(0x80, size >> 16).chain([1, self.count as u8]));
        self.add(header, &data)
    }

    /// Adds a commit with one entry. Returns its id and the pack.
    fn commit(mut self, mode: &str, id: ObjectId) -> (ObjectId, Vec<u8>) {
        let tree = self.object(Header::Tree, &[mode.as_bytes(), b" file\0", id.as_bytes()].concat());
        let commit = format!("tree {tree}\nauthor a <a@a> 0 +0000\ncommitter a <a@a> 0 +0000\n\nm\n");
        let commit = self.object(Header::Commit, commit.as_bytes());
        let pack = [b"PACK\0\0\0\x02", &self.count.to_be_bytes()[..], &self.entries].concat();
        let mut checksum = gix::hash::hasher(HASH);
        checksum.update(&pack);
        (commit, [&pack, checksum.try_finalize().unwrap().as_bytes()].concat())
    }
}

/// A pack with a file of `size` zeros and one more, and the deltas that `add_deltas` adds. The file is at position 0.
fn zeros(size: usize, add_deltas: impl FnOnce(&mut PackWriter)) -> (ObjectId, Vec<u8>) {
    let mut pack = PackWriter::default();
    let file = pack.object(Header::Blob, &vec![0; size + 1]);
    add_deltas(&mut pack);
    pack.commit("100644", file)
}

/// A chain of 32 deltas of 4 MiB. Each one is the base of a second delta.
fn tree_of_deltas() -> (ObjectId, Vec<u8>) {
    zeros(4 * MIB, |pack| {
        let mut base = 0;
        for _ in 0..32 {
            pack.delta(base, 4 * MIB, 0);
            base = pack.delta(base, 4 * MIB, 4 * MIB);
        }
    })
}

/// A chain of `length` deltas of `size` bytes, whose base comes just before its last delta. So that delta is the first
/// one that can be applied.
fn late_chain(length: usize, size: usize) -> (ObjectId, Vec<u8>) {
    zeros(MIB, |pack| {
        let content = [vec![0; MIB], vec![length as u8]].concat();
        let base_id = gix::objs::compute_hash(HASH, gix::objs::Kind::Blob, &content).unwrap();
        let mut last = pack.delta_with(Header::RefDelta { base_id }, MIB, size);
        for _ in 2..length {
            last = pack.delta(last, size, size);
        }
        pack.delta(0, MIB, MIB);
        pack.delta(last, size, size);
    })
}

/// 14 levels of directories, with 10 in each.
fn many_directories() -> (ObjectId, Vec<u8>) {
    let mut pack = PackWriter::default();
    let mut tree = pack.object(Header::Tree, b"");
    for _ in 0..14 {
        let entry = |number: u8| [format!("40000 {number:0250}\0").as_bytes(), tree.as_bytes()].concat();
        tree = pack.object(Header::Tree, &(0..10).flat_map(entry).collect::<Vec<_>>());
    }
    pack.commit("40000", tree)
}

/// `levels` levels of directories with 16 entries each. The lowest ones all have the same content and `mode`.
fn repeated(levels: usize, mode: &str, content: &[u8]) -> (ObjectId, Vec<u8>) {
    let mut pack = PackWriter::default();
    let (mut id, mut mode) = (pack.object(Header::Blob, content), mode);
    for _ in 0..levels {
        let entry = |number: u8| [format!("{mode} {number:02}\0").as_bytes(), id.as_bytes()].concat();
        id = pack.object(Header::Tree, &(0..16).flat_map(entry).collect::<Vec<_>>());
        mode = "40000";
    }
    pack.commit("40000", id)
}

fn packet(data: &[u8]) -> Vec<u8> {
    [format!("{:04x}", data.len() + 4).as_bytes(), data].concat()
}

const ADVERTISEMENT: &[u8] =
    b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/x-git-upload-pack-advertisement\r\n\r\n";
const RESULT: &[u8] =
    b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/x-git-upload-pack-result\r\n\r\n";

/// Starts a server with one commit. Returns the address of its repository.
fn serve_pack((commit, pack): (ObjectId, Vec<u8>)) -> String {
    let (address, _) = serve(move |request, mut stream| {
        let (head, lines) = if request.body.is_empty() {
            (ADVERTISEMENT, vec![b"version 2\n".to_vec(), b"ls-refs\n".to_vec(), b"fetch=shallow\n".to_vec()])
        } else if String::from_utf8_lossy(&request.body).contains("ls-refs") {
            (RESULT, vec![format!("{commit} HEAD\n").into_bytes()])
        } else {
            let pieces = pack.chunks(60_000).map(|piece| [&[1], piece].concat());
            (RESULT, std::iter::once(b"packfile\n".to_vec()).chain(pieces).collect())
        };
        stream.write_all(head)?;
        lines.iter().try_for_each(|line| stream.write_all(&packet(line)))?;
        stream.write_all(b"0000")
    });
    format!("http://{address}/bomb.git")
}

/// Reads a source in a new process. Returns by how many bytes its memory grew, and the result.
fn measure(source: &str) -> (usize, String) {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--nocapture", "bombs::measured_process"])
        .env(SOURCE, source)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().find_map(|line| line.split_once("measured: ")?.1.split_once(' '));
    assert!(line.is_some(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    line.map(|(bytes, result)| (bytes.parse().unwrap(), result.to_owned())).unwrap()
}

#[tokio::test]
#[ignore = "the other tests of this module run it"]
async fn measured_process() {
    let Ok(source) = std::env::var(SOURCE) else { return };
    let peak = || {
        let status = procfs::process::Process::myself().unwrap().status().unwrap();
        usize::try_from(status.vmhwm.unwrap()).unwrap() << 10
    };
    let before = peak();
    let result = if source.starts_with("http") {
        fetch_with(&source, None).await.map(|files| fs::metadata(files.path().join("file")).unwrap().len())
    } else {
        let limit = Some(16 * MIB as u64);
        let decode_limits = DecodeLimits { max_entry_bytes: limit, max_decode_workspace_bytes: limit };
        let options = gix::odb::pack::bundle::write::Options { decode_limits, ..Default::default() };
        let (mut pack, directory) = (BufReader::new(File::open(&source).unwrap()), Path::new(&source).parent());
        let (progress, stop, no_bases) = (&mut gix::progress::Discard, &|| false, None::<gix::objs::find::Never>);
        let written =
            gix::odb::pack::Bundle::write_to_directory(&mut pack, directory, progress, stop, no_bases, HASH, options);
        written.map(|_| 0).map_err(|error| format!("{error:#}"))
    };
    println!("measured: {} {result:?}", peak() - before);
}

#[test]
fn a_server_can_not_make_the_daemon_use_much_memory() {
    let (endless, _) = serve(|_, mut stream| {
        stream.write_all(&[ADVERTISEMENT, &packet(b"version 2\n")].concat())?;
        loop {
            stream.write_all(&packet(&[b'x'; 60_000]))?;
        }
    });
    let delta = |size: usize| serve_pack(zeros(MIB, |pack| _ = pack.delta(0, MIB, size)));
    // The limits include about 20 MiB for the code and the HTTP client.
    for (what, url, limit, expected) in [
        ("a large file", serve_pack(zeros(64 * MIB, |_| {})), 48 * MIB, "Ok(67108865)"),
        ("a tree of deltas", serve_pack(tree_of_deltas()), 64 * MIB, "Ok("),
        ("the largest delta", delta(63 * MIB), pack::MAX_DELTA_MEMORY + 48 * MIB, "Ok("),
        ("a delta of 1 GiB", delta(1024 * MIB), 48 * MIB, "more than 128 MiB of memory; commit fewer"),
        ("10^14 directories", serve_pack(many_directories()), 96 * MIB, "too many directories"),
        ("an endless answer", format!("http://{endless}/a.git"), 96 * MIB, "answer is too long"),
    ] {
        let (bytes, result) = measure(&url);
        println!("{what}: {} MiB", bytes / MIB);
        assert!(result.contains(expected) && bytes < limit, "{what}: {} MiB, {result}", bytes / MIB);
    }
}

#[tokio::test]
async fn a_commit_that_is_too_large_is_refused_before_a_file_is_written() {
    let mut twice = PackWriter::default();
    let blob = twice.object(Header::Blob, b"/");
    let list = twice.object(Header::Tree, &[b"120000 a\0", blob.as_bytes(), b"100644 a\0", blob.as_bytes()].concat());
    let mut deep = PackWriter::default();
    let mut directory = deep.object(Header::Tree, b"");
    for _ in 0..300 {
        directory = deep.object(Header::Tree, &[b"40000 d\0", directory.as_bytes()].concat());
    }
    for (pack, expected) in [
        (repeated(4, "100644", b""), "more than 60000 files"),
        (repeated(4, "120000", b"target"), "more than 60000 files"),
        (repeated(3, "100644", &vec![0; MIB]), "more than 1024 MiB"),
        (deep.commit("40000", directory), "directories deep"),
        (twice.commit("40000", list), "file/a twice"),
    ] {
        let (to, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let access = GitAccess { max_size: Size { entries: 60_000, bytes: 1 << 30 }, ..GitAccess::of_build(None) };
        let repository = Repository::parse(&serve_pack(pack)).unwrap();
        let error = checkout(&repository, access, scratch.path(), to.path()).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
        assert_eq!([to, scratch].map(|left| fs::read_dir(left.path()).unwrap().count()), [0, 0], "{expected}");
    }
}

#[tokio::test]
async fn a_chain_of_deltas_that_takes_long_is_refused_before_it_is_applied() {
    for (length, size, expected) in [
        (4000, 60 * MIB, "a chain of its deltas has more than 4 GiB"),
        (20_000, 60 * MIB, "a chain of more than 4095 deltas"),
    ] {
        let error = fetch_with(&serve_pack(late_chain(length, size)), None).await.unwrap_err();
        assert!(error.contains(expected), "{length}: {error}");
    }
    // The depth of `git gc --aggressive` in older versions.
    fetch_with(&serve_pack(late_chain(250, 64 << 10)), None).await.unwrap();
}

/// If this test fails, `gix` may be able to replace the index of [`Pack`].
#[test]
fn the_index_of_gix_needs_too_much_memory() {
    let directory = tempfile::tempdir().unwrap();
    let index = |(_, pack): (ObjectId, Vec<u8>)| {
        let path = directory.path().join("bomb");
        fs::write(&path, pack).unwrap();
        measure(&path.to_string_lossy())
    };
    // Its limit of 16 MiB applies to each delta, not to the bases that it holds.
    let (bytes, result) = index(tree_of_deltas());
    assert!(bytes > 100 * MIB, "{} MiB, {result}", bytes / MIB);
    // It refuses a file that is larger than the limit.
    let (_, result) = index(zeros(17 * MIB, |_| {}));
    assert!(result.contains("exceeds the configured limit"), "{result}");
}
