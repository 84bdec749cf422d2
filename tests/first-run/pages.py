"""The programs in the documentation, made into commands. What they depend on stays in the cache folder."""

import os
import textwrap

from environment import ROOT, cache_dir, call, home_of


def blocks(page):
    """(heading, language, text) of every block of code. The language includes any marker for tests/guides/run."""
    heading, language, lines = "", None, []
    for line in (ROOT / page).read_text().splitlines():
        if language is not None and line.strip() == "```":
            yield heading, language, textwrap.dedent("\n".join(lines)) + "\n"
            language = None
        elif language is not None:
            lines.append(line)
        elif line.lstrip().startswith("```"):
            language, lines = line.strip()[3:], []
        elif line.startswith("#"):
            heading = line.lstrip("# ")


def rust_program(text, dependencies):
    home, target = home_of("rust", [dependencies]), cache_dir() / "target"
    (home / "src").mkdir(exist_ok=True)
    manifest = f'[workspace]\n[package]\nname = "{home.name}"\nedition = "2024"\n[profile.dev]\ndebug = false\n{dependencies}'
    (home / "Cargo.toml").write_text(manifest)
    (home / "src" / "main.rs").write_text(text)
    call(["cargo", "build", "--quiet"], cwd=home, env={**os.environ, "CARGO_TARGET_DIR": str(target)})
    return [target / "debug" / home.name]


def node_program(text, packages):
    home = home_of("node", packages)
    if not (home / "ready").exists():
        call(["npm", "install", "--silent", "--ignore-scripts", "--prefix", home, *packages])
        (home / "ready").touch()
    (home / "program.mjs").write_text(text)
    return ["node", home / "program.mjs"]
