package regent

import (
	"encoding/json"
	"strings"
	"testing"
	"unicode/utf8"
)

// Whatever encoding/json accepts as a payload, the scanner must delimit exactly. No input may make it panic.
func FuzzPayloadsAreDelimited(f *testing.F) {
	for _, seed := range []string{
		`null`, `-1.5e3`, `"a\"}"`, `"\\"`, `"\\\""`, `{}`, `[]`, `{"messages":[{"data":"]"}], "a" : [ 1 , {} ] }`, "[1,\n2]", `"é\u0000"`,
		``, `"`, `{`, `]`, `{"a"`, `{"a":`, `[1,`, `{"messages":[{},]}`, `{"messages":[{"data":}]}`, "\x00",
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, payload string) {
		parsePopped([]byte(payload), false)
		parseAcked([]byte(payload), []*ack{{}})
		parsePushed([]byte(payload), []*Pending{{results: make([]PushResult, 1)}})
		response := `{"messages": [{"transactionId": "t", "partitionId": "p", "data": ` + payload + `, "offset": 7}], "ordered": true}`
		p, ok := parsePopped([]byte(response), false)
		if !json.Valid([]byte(payload)) {
			return
		}
		if !ok || !p.ordered || len(p.messages) != 1 || p.messages[0].offset != 7 || string(p.messages[0].data) != strings.TrimSpace(payload) {
			t.Fatalf("misread %s", response)
		}
		for end := 1; end < len(response); end++ {
			if _, ok := parsePopped([]byte(response[:end]), false); ok {
				t.Fatalf("accepted the incomplete response %s", response[:end])
			}
		}
	})
}

func FuzzTextsSurvive(f *testing.F) {
	for _, seed := range []string{"", "plain", `"\`, "é😀\n\x00\x7f<"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if quoted := appendText(nil, "", text); !json.Valid(quoted) || utf8.ValidString(text) && unquote(quoted) != text {
			t.Fatalf("%q became %s", text, quoted)
		}
	})
}
