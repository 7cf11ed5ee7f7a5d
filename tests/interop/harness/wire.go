package harness

// Protobuf that is encoded by hand.

import (
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
)

func Field(n protowire.Number, v string) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, n, protowire.BytesType), []byte(v))
}

func Varint(n protowire.Number, v uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, n, protowire.VarintType), v)
}

func Join(parts ...[]byte) []byte { return slices.Concat(parts...) }

// InField puts a message into a field of another.
func InField(n protowire.Number, parts ...[]byte) []byte { return Field(n, string(Join(parts...))) }

// Odds are the values of a field in wire types that it may not have.
func Odds(n protowire.Number) map[string][]byte {
	tag := func(t protowire.Type) []byte { return protowire.AppendTag(nil, n, t) }
	return map[string][]byte{
		"varint":  Varint(n, 5),
		"fixed64": protowire.AppendFixed64(tag(protowire.Fixed64Type), 7),
		"fixed32": protowire.AppendFixed32(tag(protowire.Fixed32Type), 7),
		"bytes":   Field(n, "text"),
		"group":   Join(tag(protowire.StartGroupType), Field(1, "x"), Varint(2, 1), tag(protowire.EndGroupType)),
	}
}
