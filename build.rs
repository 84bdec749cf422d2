//! Lists the source files of the database's functions for `store::database::migrate::functions`. It also rebuilds the
//! crate when a migration is added, because the macro that embeds the migrations tracks only the files that it has seen.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=migrations");
    println!("cargo::rerun-if-changed=src/store");
    let mut files = function_files(Path::new("src/store"))?;
    files.sort();
    let entries: String = files
        .iter()
        .map(|path| format!("({path:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?}))),\n"))
        .collect();
    let out = PathBuf::from(env::var("OUT_DIR").map_err(io::Error::other)?);
    fs::write(out.join("functions.rs"), format!("&[\n{entries}]"))
}

fn function_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in folder.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(function_files(&path)?);
        } else if folder.ends_with("functions") && path.extension().is_some_and(|extension| extension == "sql") {
            files.push(path);
        }
    }
    Ok(files)
}
