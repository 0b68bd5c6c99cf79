//! File names and retention in a backup directory.

use time::OffsetDateTime;

const PREFIX: &str = "keelson-";
const SUFFIXES: [&str; 2] = [".tar.gz", ".tar.gz.age"];

/// The file name for a backup taken at this time. Names sort chronologically.
pub fn file_name(at: OffsetDateTime, is_encrypted: bool) -> String {
    format!("{PREFIX}{}{}", timestamp(at), SUFFIXES[usize::from(is_encrypted)])
}

/// A timestamp for file names, such as `20251221T065327Z`.
pub fn timestamp(at: OffsetDateTime) -> String {
    let (date, time) = (at.date(), at.time());
    format!(
        "{:04}{:02}{:02}T{:02}{:02}{:02}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        time.hour(),
        time.minute(),
        time.second()
    )
}

/// The backups among `names` to delete so that the newest `keep` remain. Other files are ignored.
pub fn expired_backups(names: impl IntoIterator<Item = String>, keep: usize) -> Vec<String> {
    let mut backups: Vec<String> = names.into_iter().filter(|name| is_backup(name)).collect();
    backups.sort();
    backups.truncate(backups.len().saturating_sub(keep));
    backups
}

pub fn is_backup(name: &str) -> bool {
    let time = |suffix| name.strip_prefix(PREFIX)?.strip_suffix(suffix);
    SUFFIXES.iter().filter_map(time).any(|time: &str| {
        let digits = |c: char| if c.is_ascii_digit() { '0' } else { c };
        time.chars().map(digits).eq("00000000T000000Z".chars())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_backups_and_unrelated_files_are_kept() {
        let at = |seconds| OffsetDateTime::from_unix_timestamp(seconds).expect("a time");
        assert_eq!(file_name(at(1_766_300_007), false), "keelson-20251221T065327Z.tar.gz");
        let days: Vec<String> = (0..4)
            .map(|day| file_name(at(1_766_300_007 + day * 86_400), day % 2 == 1))
            .collect();
        let others = ["keelson-mine.tar.gz", "keelson-20251221T065327Z.tar.gz.part", "notes"];
        let all = || days.iter().rev().cloned().chain(others.map(str::to_owned));
        assert_eq!(expired_backups(all(), 2), days[..2]);
        assert_eq!(expired_backups(all(), 4), Vec::<String>::new());
        assert_eq!(expired_backups(all(), 9), Vec::<String>::new());
    }
}
