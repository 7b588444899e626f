//! A download whose first connection crawls, against servers that answer the second one in different ways.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

use super::*;

/// The first connection sends so many bytes at once, and then one at a time.
const FAST_BYTES: usize = 4 << 20;
const FILE_SIZE: usize = FAST_BYTES + 2000;
const BYTE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy)]
enum SecondAnswer {
    Range,
    WrongRange,
    WholeFile,
    Status(u16),
}

#[test]
fn a_crawling_connection_is_replaced_or_else_kept() {
    use SecondAnswer::{Range, Status, WholeFile, WrongRange};
    let content: Vec<_> = (0..FILE_SIZE).map(|at| (at % 251) as u8).collect();
    let folder = tempfile::tempdir().unwrap();

    for second in [Range, WrongRange, WholeFile, Status(416), Status(503)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let file = RemoteFile {
            url: format!("http://{}/weights", listener.local_addr().unwrap()),
            name: format!("{second:?}"),
            size: Some(FILE_SIZE as u64),
            checksum: Some(Checksum::Sha256(String::new())),
        };
        let downloads = Downloads {
            agent: Agent::new(&|_| None),
            crawl: Mutex::new(CrawlDetector::new(5 * BYTE_INTERVAL)),
            ..Downloads::new(None, "", Retries { attempts: 1, ..Retries::BRIEF })
        };

        thread::scope(|scope| {
            scope.spawn(|| serve(listener, &content, second));
            downloads.fetch_start(&file, folder.path(), u64::MAX, &mut |_| {}).unwrap();
        });

        assert!(fs::read(folder.path().join(&file.name)).unwrap() == content, "{second:?}");
    }
}

/// Crawls until a second connection comes. The first one gets the rest only if the second does not.
fn serve(listener: TcpListener, content: &[u8], answer: SecondAnswer) {
    let mut first = listener.accept().unwrap().0;
    requested_start(&first);
    first.write_all(head(200, 0).as_bytes()).unwrap();
    first.write_all(&content[..FAST_BYTES]).unwrap();

    listener.set_nonblocking(true).unwrap();
    let crawl = (FAST_BYTES..FILE_SIZE - 1).find_map(|at| {
        thread::sleep(BYTE_INTERVAL);
        first.write_all(&content[at..=at]).unwrap();
        listener.accept().ok().map(|(second, _)| (at + 1, second))
    });
    let (sent, mut second) = crawl.expect("a second connection");
    drop(listener);

    second.set_nonblocking(false).unwrap();
    let from = requested_start(&second);
    let (status, start) = match answer {
        SecondAnswer::Range => (206, from),
        SecondAnswer::WrongRange => (206, from - 1),
        SecondAnswer::WholeFile => (200, 0),
        SecondAnswer::Status(status) => (status, FILE_SIZE),
    };
    // The client closes a connection that it does not want.
    let _ = second.write_all(&[head(status, start).as_bytes(), &content[start..]].concat());
    if !matches!(answer, SecondAnswer::Range) {
        first.write_all(&content[sent..]).unwrap();
    }
}

/// Reads a request, and returns the start of its range.
fn requested_start(stream: &TcpStream) -> usize {
    let lines = BufReader::new(stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let starts = lines.filter_map(|line| line.strip_prefix("range: bytes=")?.strip_suffix('-')?.parse().ok());
    starts.max().unwrap_or(0)
}

fn head(status: u16, start: usize) -> String {
    let (last, length) = (FILE_SIZE - 1, FILE_SIZE - start);
    format!(
        "HTTP/1.1 {status} X\r\ncontent-range: bytes {start}-{last}/{FILE_SIZE}\r\ncontent-length: {length}\r\n\r\n"
    )
}
