//! The commands that a diagnosis offers, which an administrator will paste into a shell.

/// Appends arguments to a fixed command, quoted where a shell needs it.
pub fn command(fixed: &'static str, arguments: &[&str]) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_@%+=:,./-".contains(&byte);
    let mut line = fixed.to_owned();
    for argument in arguments {
        line.push(' ');
        if !argument.is_empty() && argument.bytes().all(is_plain) {
            line.push_str(argument);
        } else {
            line.push_str(&format!("'{}'", argument.replace('\'', r"'\''")));
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_receives_each_argument_unchanged() {
        let arguments = ["web-0", "a; echo b #", "$HOME `echo c`", "it's", "*", ""];
        let line = command("printf '%s|'", &arguments);
        let output = std::process::Command::new("sh").args(["-c", &line]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), arguments.join("|") + "|");
        assert_eq!(
            command("kubectl logs", &["web-0", "-n", "a"]),
            "kubectl logs web-0 -n a"
        );
    }
}
