//! Kernel source files, and a parser for their kernels' parameter types.

/// A CUDA C++ source file, which can use `prelude.cuh`. Each kernel must be declared literally as
/// `KERNEL name(parameters)` at the start of a line. A parameter is an `Element` scalar, or a
/// pointer to an `Element` or to `void`.
#[derive(Debug)]
pub struct Source {
    /// The file name, which must be unique within the binary.
    pub name: &'static str,
    /// The source code.
    pub text: &'static str,
}

impl Source {
    /// Returns the type behind the `real` typedef, which the `source!` macro adds to compile a file
    /// for `float` or `bf16`.
    pub fn real_type(&self) -> Option<&'static str> {
        Some(self.text.lines().next()?.strip_prefix("typedef ")?.split_once(" real;")?.0)
    }

    /// Lists each kernel's name and parameter types.
    pub fn kernels(&self) -> impl Iterator<Item = (&'static str, Vec<String>)> + use<> {
        let text = self.text;
        let real_type = self.real_type().unwrap_or("real");
        let starts = text.match_indices("KERNEL ");
        starts
            .filter(move |(offset, _)| *offset == 0 || text[..*offset].ends_with('\n'))
            .filter_map(move |(offset, keyword)| {
                let (name, rest) = text[offset + keyword.len()..].split_once('(')?;
                let uncommented_chars = rest
                    .lines()
                    .flat_map(|line| line.split("//").take(1).flat_map(str::chars).chain([' ']));
                let parameter_list: String =
                    uncommented_chars.take_while(|character| *character != ')').collect();
                let types = parameter_list
                    .split(',')
                    .filter_map(parameter_type)
                    .map(|type_name| type_name.replace("real", real_type));
                Some((name.trim(), types.collect()))
            })
    }
}

/// Extracts the unqualified type, such as `float*` from `const float* __restrict__ x`.
fn parameter_type(parameter: &str) -> Option<String> {
    let words = parameter.split(|character: char| character.is_whitespace() || character == '*');
    let words: Vec<&str> =
        words.filter(|word| !["", "const", "__restrict__"].contains(word)).collect();
    let (_name, words) = words.split_last()?;
    Some(words.join(" ") + &"*".repeat(parameter.matches('*').count()))
}
