"""Installs, lints and builds the Java programs in examples/. Everything that is generated stays in the cache folder."""

import dataclasses
import os
import subprocess

import environment

EXAMPLES = environment.ROOT / "examples"
# The example keeps to Debian's JDK and Gson, so that its test needs no further registry.
GSON = os.environ.get("GSON_JAR", "/usr/share/java/gson.jar")
# These JVM options halve the CPU time of a short run.
JVM_OPTIONS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


@dataclasses.dataclass
class Programs:
    producer: list
    consumer: list
    # A JVM exits with 128 plus the signal's number, even after its shutdown hooks have run.
    exit_code_names_signal: bool = False


def call(*command, **options) -> str:
    ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options)
    if ran.returncode:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{ran.stdout}")
    return ran.stdout


def install() -> None:
    needs = ["javac:default-jdk-headless", f"{os.path.abspath(GSON)}:libgoogle-gson-java"]
    subprocess.run([environment.ROOT / ".ci/install", *needs], check=True)


def java() -> Programs:
    home = environment.home_of("java", [])
    options = [f"-J{option}" for option in JVM_OPTIONS]
    call("javac", *options, "--release", "17", "-Xlint:all", "-Werror", "-cp", GSON, "-d", home, *EXAMPLES.glob("java/*.java"))
    command = ["java", *JVM_OPTIONS, "-cp", f"{GSON}:{home}"]
    return Programs([*command, "Producer"], [*command, "Consumer"], exit_code_names_signal=True)
