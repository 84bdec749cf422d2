// These programs are built in a GOPATH, with Debian's sources of the database drivers. This file only sets the language version.
module suite

go 1.26
