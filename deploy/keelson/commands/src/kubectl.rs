//! Keelson does not ship kubectl.

use keelson_host::system::{host, output};

pub fn suggest_if_missing() {
    if host::find_program("kubectl").is_none() {
        output::line(format_args!(
            "kubectl is not installed on this host; get version 1.{} from https://kubernetes.io/docs/tasks/tools/",
            api::features::LEVEL
        ));
    }
}
