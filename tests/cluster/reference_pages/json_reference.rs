//! Renders docs/reference/json.md.

use std::collections::{BTreeMap, BTreeSet};

/// Renders one table per command from paths of the form `COMMAND: PATH`.
pub fn render_reference_page(field_paths: &BTreeSet<String>) -> String {
    let mut commands: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for (command, path) in field_paths.iter().filter_map(|item| item.split_once(": ")) {
        let (object, field) = path.rsplit_once('.').unwrap_or(("", path));
        commands.entry(command).or_default().entry(object).or_default().push(field);
    }

    let mut page = "# Fields of `--json`\n\n\
        Generated from the output of real commands. With `--json`, a command prints one JSON document per line.\n\
        Later releases may add fields.\n\n\
        - `[]` stands for the items of a list, and `*` for any key, such as the name of a metric.\n\
        - A field can be `null` or absent if it does not apply. Fields that only appear after a failure, or\n  \
          depending on timing, are not listed.\n\
        - A `status` event has the same nested fields as `status` in `cluster job`.\n"
        .to_owned();

    for (command, objects) in commands {
        page += &format!("\n## {command}\n\n| in | fields |\n|---|---|\n");
        for (object, fields) in objects {
            let object =
                if object.is_empty() { "the document".to_owned() } else { format!("`{object}`") };
            page += &format!("| {object} | `{}` |\n", fields.join("`, `"));
        }
    }
    page
}
