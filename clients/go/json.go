package regent

import (
	"bytes"
	"encoding/json"
	"iter"
	"strconv"
)

// A scanner reads the responses that have an entry for each message. With encoding/json, they would take most of the client's CPU time.
// It checks the structure that it visits. A payload is only delimited here, and validated when it is decoded.
type scanner struct {
	data []byte
	pos  int
	bad  bool
}

// ok reports whether the whole input has been read without an error.
func (s *scanner) ok() bool { return s.peek() == 0 && s.pos == len(s.data) && !s.bad }

// peek skips white space, and returns the next byte, or 0 at the end.
func (s *scanner) peek() byte {
	for ; s.pos < len(s.data); s.pos++ {
		if c := s.data[s.pos]; c > ' ' {
			return c
		}
	}
	return 0
}

func (s *scanner) accept(c byte) bool {
	if s.peek() != c {
		return false
	}
	s.pos++
	return true
}

func (s *scanner) expect(c byte) { s.bad = s.bad || !s.accept(c) }

// members yields the keys of an object, and skips each value that the loop's body has not read.
func (s *scanner) members() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		if s.expect('{'); s.bad || s.accept('}') {
			return
		}
		for more := true; more; more = s.accept(',') {
			s.bad = s.bad || s.peek() != '"'
			key := s.value()
			s.expect(':')
			start := s.pos
			if s.bad || !yield(key[1:len(key)-1]) {
				return
			}
			if s.pos == start {
				s.value()
			}
		}
		s.expect('}')
	}
}

// elements yields the indexes of an array. The loop's body must read each element.
func (s *scanner) elements() iter.Seq[int] {
	return func(yield func(int) bool) {
		if s.expect('['); s.bad || s.accept(']') {
			return
		}
		for i := 0; i == 0 || s.accept(','); i++ {
			if s.bad || !yield(i) {
				return
			}
		}
		s.expect(']')
	}
}

// value returns the JSON text of the next value.
func (s *scanner) value() []byte {
	first := s.peek()
	start := s.pos
	if first == '"' && !s.bad {
		if s.skipString(); !s.bad {
			return s.data[start:s.pos]
		}
	}
	for depth := 0; s.pos < len(s.data) && !s.bad; {
		switch c := s.data[s.pos]; {
		case c == '"':
			s.skipString()
		case c == '{' || c == '[':
			depth++
			s.pos++
		case depth == 0 && (c == '}' || c == ']' || c == ',' || c <= ' '):
			s.bad = s.pos == start
			return s.data[start:s.pos]
		case c == '}' || c == ']':
			depth--
			s.pos++
		default:
			s.pos++
			continue
		}
		if depth == 0 && !s.bad {
			return s.data[start:s.pos]
		}
	}
	s.bad = true
	return nil
}

func (s *scanner) skipString() {
	for {
		n := bytes.IndexByte(s.data[s.pos+1:], '"')
		if n < 0 {
			s.bad = true
			return
		}
		s.pos += 1 + n
		escapes := 0
		for s.data[s.pos-1-escapes] == '\\' {
			escapes++
		}
		if escapes%2 == 0 {
			s.pos++
			return
		}
	}
}

// text reads a string. It returns "" for null.
func (s *scanner) text() string { return unquote(s.value()) }

func (s *scanner) isTrue() bool { return string(s.value()) == "true" }

// integer returns 0 for null.
func (s *scanner) integer() int64 {
	n, _ := strconv.ParseInt(string(s.value()), 10, 64)
	return n
}

func unquote(value []byte) string {
	if len(value) >= 2 && value[0] == '"' && bytes.IndexByte(value, '\\') < 0 {
		return string(value[1 : len(value)-1])
	}
	if string(value) == "null" {
		return ""
	}
	var text string
	_ = json.Unmarshal(value, &text) // Any other value counts as empty.
	return text
}

// appendText appends a prefix, such as a key, and a string in JSON.
func appendText(b []byte, prefix, text string) []byte {
	b = append(b, prefix...)
	for i := range len(text) {
		if c := text[i]; c < ' ' || c == '"' || c == '\\' || c > '~' {
			quoted, _ := json.Marshal(text) // A string cannot fail.
			return append(b, quoted...)
		}
	}
	return append(append(append(b, '"'), text...), '"')
}

func appendInt(b []byte, prefix string, n int64) []byte {
	return strconv.AppendInt(append(b, prefix...), n, 10)
}
