//! The recorded answers of upstream's programs, with which a comparison runs where those programs are not installed.
//!
//! A recording is a compressed text file in `integration-tests/recordings`. Each entry is a line `> REQUEST`, followed
//! by the answer. Upstream's programs have state, so a replay must send the same requests in the same order.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use flate2::{Compression, GzBuilder};

const REMEDY: &str = "run `KEELSON_REGENERATE=1 make test-full PART=recordings`";
/// A failure message quotes this many characters of a request.
const QUOTED_LENGTH: usize = 160;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The file answers.
    Replay,
    /// The real program answers, and must agree with the file.
    Verify,
    /// The real program answers, and the file is rewritten.
    Regenerate,
    /// The real program answers, and there is no file.
    Unrecorded,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    request: String,
    answer: String,
}

/// The requests of one test to an upstream program, and its answers.
#[derive(Debug)]
pub struct Recording {
    mode: Mode,
    path: PathBuf,
    stored: Vec<Entry>,
    /// The index of the next entry to replay.
    position: usize,
    /// The entries of this run.
    seen: Vec<Entry>,
}

impl Recording {
    /// Replays the recording `name`. With `KEELSON_UPSTREAM` it is compared with the real program's answers instead,
    /// and with `KEELSON_REGENERATE` it is replaced by them.
    pub fn open(name: &str) -> Self {
        let is_set = |variable| std::env::var_os(variable).is_some();
        let mode = if is_set("KEELSON_REGENERATE") {
            Mode::Regenerate
        } else if is_set("KEELSON_UPSTREAM") {
            Mode::Verify
        } else {
            Mode::Replay
        };
        let directory = workspace().join("integration-tests");
        let mut recording = Self::at(directory.join(format!("recordings/{name}.txt.gz")), mode);
        recording.begin(&pinned_kubernetes(&directory.join("upstream/go.mod")));
        recording
    }

    /// Like [`Self::open`], for a randomized test. Other seeds than its default ones need the real program.
    pub fn open_for_default_seeds(name: &str) -> Self {
        if ["KEELSON_SEED", "KEELSON_CASES"].map(std::env::var_os) == [None, None] {
            Self::open(name)
        } else {
            Self::at(PathBuf::new(), Mode::Unrecorded)
        }
    }

    fn at(path: PathBuf, mode: Mode) -> Self {
        let stored = match (mode, read(&path)) {
            (_, Ok(entries)) => entries,
            (Mode::Regenerate | Mode::Unrecorded, Err(_)) => Vec::new(),
            (_, Err(error)) => panic!("cannot read {} ({error}): {REMEDY}", path.display()),
        };
        Self {
            mode,
            path,
            stored,
            position: 0,
            seen: Vec::new(),
        }
    }

    /// Whether the test can do without the real program.
    pub fn is_replayed(&self) -> bool {
        self.mode == Mode::Replay
    }

    /// Starts a section that does not depend on the earlier ones, so that a replay goes on after one that failed early.
    pub fn begin(&mut self, section: &str) {
        let mut rest = self.stored[self.position..].iter();
        self.position += rest.position(|entry| entry.request == section).unwrap_or(0);
        self.answer(section, String::new);
    }

    /// The recorded answer, if the recording has this request next.
    pub fn peek(&self, request: &str) -> Option<&str> {
        let next = self.stored.get(self.position)?;
        (next.request == one_line(request)).then_some(&next.answer)
    }

    /// The answer to a request. Unless it is replayed, `ask` gets it from the real program, and must leave out whatever
    /// differs from run to run.
    ///
    /// # Panics
    /// When a replay does not have this request next.
    pub fn answer(&mut self, request: &str, ask: impl FnOnce() -> String) -> String {
        let recorded = self.peek(request).map(str::to_owned);
        self.position += usize::from(recorded.is_some());
        let request = one_line(request);
        let answer = match self.mode {
            Mode::Unrecorded => return ask(),
            Mode::Verify | Mode::Regenerate => ask(),
            Mode::Replay => recorded.unwrap_or_else(|| self.fail("lacks", &request)),
        };
        self.seen.push(Entry {
            request,
            answer: answer.clone(),
        });
        answer
    }

    /// Ends a test that has passed.
    ///
    /// # Panics
    /// When the recording is not what this run sent and received.
    pub fn finish(self) {
        let same = self.stored.iter().zip(&self.seen).take_while(|(old, new)| old == new);
        let index = same.count();
        match (self.stored.get(index), self.seen.get(index)) {
            (None, None) => {}
            _ if self.mode == Mode::Regenerate => write(&self.path, &self.seen).expect("write the recording"),
            (Some(old), Some(new)) if old.request == new.request => {
                eprintln!("recorded: {}\nanswered: {}", old.answer, new.answer);
                self.fail("has another answer to", &new.request)
            }
            (Some(old), _) => self.fail("has the unused request", &old.request),
            (None, Some(new)) => self.fail("lacks", &new.request),
        }
    }

    fn fail(&self, problem: &str, request: &str) -> ! {
        let name = self.path.file_name().unwrap_or_default().display();
        panic!("the recording {name} {problem} `{request:.QUOTED_LENGTH$}`: {REMEDY}")
    }
}

fn one_line(request: &str) -> String {
    request.replace('\n', "\\n")
}

/// A test runs in the directory of its package.
fn workspace() -> PathBuf {
    let package = std::env::current_dir().expect("a current directory");
    let root = package.ancestors().find(|path| path.join("Cargo.lock").exists());
    root.expect("the test runs in the workspace").to_owned()
}

/// The module and its version. As the first entry, it makes every recording stale when the version is raised.
fn pinned_kubernetes(go_mod: &Path) -> String {
    let text = std::fs::read_to_string(go_mod).expect("read go.mod");
    let mut words = text.split_whitespace().skip_while(|word| *word != "k8s.io/kubernetes");
    format!("Kubernetes {}", words.nth(1).expect("go.mod pins Kubernetes"))
}

fn read(path: &Path) -> std::io::Result<Vec<Entry>> {
    let mut text = String::from("\n");
    GzDecoder::new(std::fs::File::open(path)?).read_to_string(&mut text)?;
    let entries = text.strip_suffix('\n').unwrap_or(&text).split("\n> ").skip(1);
    let parse = |entry: &str| {
        let (request, answer) = entry.split_once('\n').unwrap_or((entry, ""));
        Entry {
            request: request.to_owned(),
            answer: answer.to_owned(),
        }
    };
    Ok(entries.map(parse).collect())
}

fn write(path: &Path, entries: &[Entry]) -> std::io::Result<()> {
    let mut file = GzBuilder::new().write(std::fs::File::create(path)?, Compression::best());
    for Entry { request, answer } in entries {
        writeln!(file, "> {request}\n{answer}")?;
    }
    file.try_finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests with the real program's answers. One without an answer begins a section.
    type Steps<'a> = &'a [(&'a str, &'a str)];

    const RECORDED: Steps = &[("one", ""), ("get", "1"), ("get", "2\n3\n"), ("two", ""), ("a\nb", "4")];

    fn run(path: &Path, mode: Mode, steps: Steps) -> Result<(), String> {
        let outcome = std::panic::catch_unwind(|| {
            let mut recording = Recording::at(path.to_owned(), mode);
            for (request, answer) in steps {
                let ask = || {
                    assert_ne!(mode, Mode::Replay);
                    (*answer).to_owned()
                };
                if answer.is_empty() {
                    recording.begin(request);
                } else {
                    assert_eq!(recording.answer(request, ask), *answer);
                }
            }
            recording.finish();
        });
        outcome.map_err(|panic| *panic.downcast::<String>().unwrap())
    }

    #[test]
    fn only_the_recorded_run_passes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.gz");
        assert!(run(&path, Mode::Replay, RECORDED).unwrap_err().ends_with(REMEDY));
        run(&path, Mode::Regenerate, RECORDED).unwrap();
        let longer = [RECORDED, &[("put", "5")]].concat();
        let ended_early = [&RECORDED[..2], &RECORDED[3..]].concat();
        let table: [(Mode, Steps, Option<&str>); 9] = [
            (Mode::Replay, RECORDED, None),
            (Mode::Verify, RECORDED, None),
            (Mode::Replay, &longer, Some("lacks `put`")),
            (Mode::Verify, &longer, Some("lacks `put`")),
            (Mode::Replay, &[("one", ""), ("a\nb", "4")], Some("lacks `a\\nb`")),
            (Mode::Replay, &[("three", "")], Some("lacks `three`")),
            (Mode::Replay, &ended_early, Some("has the unused request `get`")),
            (Mode::Verify, &RECORDED[..3], Some("has the unused request `two`")),
            (
                Mode::Verify,
                &[("one", ""), ("get", "9")],
                Some("has another answer to `get`"),
            ),
        ];
        for (mode, steps, problem) in table {
            let expected = problem.map(|problem| format!("the recording a.gz {problem}: {REMEDY}"));
            assert_eq!(run(&path, mode, steps).err(), expected, "{mode:?} {steps:?}");
        }
        run(&path, Mode::Regenerate, &longer).unwrap();
        run(&path, Mode::Replay, &longer).unwrap();
    }
}
