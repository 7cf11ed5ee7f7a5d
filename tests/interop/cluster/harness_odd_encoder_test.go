package cluster

// Random requests, and valid protobuf encodings of them that Go's encoder never writes.

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"etch.test/interop/harness"
)

// oddEncoder makes messages and encodes them. With a rate of 0 it writes the canonical encoding.
type oddEncoder struct {
	*rand.Rand
	rate float64 // the probability of each irregularity
}

func (e oddEncoder) odd() bool { return e.rate > 0 && e.Float64() < e.rate }

func oneOf[T any](e oddEncoder, values ...T) T { return values[e.IntN(len(values))] }

// scalar is a value from a small set, so that requests meet the same keys, leases and users.
func (e oddEncoder) scalar(fd protoreflect.FieldDescriptor) protoreflect.Value {
	switch fd.Kind() {
	case protoreflect.BoolKind:
		return protoreflect.ValueOfBool(e.IntN(3) == 0)
	case protoreflect.EnumKind:
		if e.IntN(10) == 0 {
			return protoreflect.ValueOfEnum(oneOf[protoreflect.EnumNumber](e, -1, 9, math.MaxInt32))
		}
		return protoreflect.ValueOfEnum(protoreflect.EnumNumber(e.IntN(fd.Enum().Values().Len())))
	case protoreflect.Int64Kind:
		return protoreflect.ValueOfInt64(oneOf[int64](e, 0, 0, 1, 1, 2, 3, 300, -1))
	case protoreflect.Uint64Kind:
		return protoreflect.ValueOfUint64(e.Uint64N(3))
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(oneOf(e, "ann", "bob"))
	default:
		return protoreflect.ValueOfBytes([]byte{byte('a' + e.IntN(16))})
	}
}

// fill sets random fields of a message, and all keys and names.
func (e oddEncoder) fill(m protoreflect.Message, depth int) {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		fd := fields.Get(i)
		isNeeded := slices.Contains([]protoreflect.Name{"key", "name", "user", "role", "perm", "leader"}, fd.Name())
		if oneof := fd.ContainingOneof(); oneof != nil {
			if m.WhichOneof(oneof) != nil {
				continue
			}
			fd, isNeeded = oneof.Fields().Get(e.IntN(oneof.Fields().Len())), true
		}
		switch {
		case fd.IsList():
			for range e.IntN(max(1, 3-depth/3)) {
				e.fill(m.Mutable(fd).List().AppendMutable().Message(), depth+1)
			}
		case !isNeeded && e.IntN(3) > 0:
		case fd.Message() != nil:
			e.fill(m.Mutable(fd).Message(), depth+1)
		default:
			m.Set(fd, e.scalar(fd))
		}
	}
}

// varint may be longer than it has to be.
func (e oddEncoder) varint(v uint64) []byte {
	b := protowire.AppendVarint(nil, v)
	if len(b) < 10 && e.odd() {
		b[len(b)-1] |= 0x80
		b = append(b, 0)
	}
	return b
}

func (e oddEncoder) delimited(n protowire.Number, value []byte) []byte {
	return harness.Join(e.varint(protowire.EncodeTag(n, protowire.BytesType)), e.varint(uint64(len(value))), value)
}

// value encodes one value of a field.
func (e oddEncoder) value(fd protoreflect.FieldDescriptor, v protoreflect.Value) []byte {
	var number uint64
	switch x := v.Interface().(type) {
	case protoreflect.Message:
		parts := e.fields(x)
		if !fd.IsList() && e.odd() {
			// A message that occurs twice is merged.
			cut := e.IntN(len(parts) + 1)
			return harness.Join(e.delimited(fd.Number(), harness.Join(parts[:cut]...)), e.delimited(fd.Number(), harness.Join(parts[cut:]...)))
		}
		return e.delimited(fd.Number(), harness.Join(parts...))
	case []byte:
		return e.delimited(fd.Number(), x)
	case string:
		return e.delimited(fd.Number(), []byte(x))
	case bool:
		if number = protowire.EncodeBool(x); x && e.odd() {
			number = oneOf[uint64](e, 2, 128, 1<<32, math.MaxUint64)
		}
	case protoreflect.EnumNumber:
		if number = uint64(x); e.odd() {
			// Only the lower 32 bits count.
			number = uint64(uint32(x)) | e.Uint64N(3)<<32
		}
	case int64:
		number = uint64(x)
	case uint64:
		number = x
	}
	return harness.Join(e.varint(protowire.EncodeTag(fd.Number(), protowire.VarintType)), e.varint(number))
}

// unknown is a field that a decoder skips: it has a wire type other than its own, or a number that is not in use.
func (e oddEncoder) unknown(fd protoreflect.FieldDescriptor) []byte {
	if fd == nil {
		return harness.Odds(oneOf[protowire.Number](e, 15, 63, 1<<29-1))[oneOf(e, "varint", "bytes", "fixed32", "fixed64", "group")]
	}
	other := "bytes"
	if slices.Contains([]protoreflect.Kind{protoreflect.BytesKind, protoreflect.StringKind, protoreflect.MessageKind}, fd.Kind()) {
		other = "varint"
	}
	return harness.Odds(fd.Number())[oneOf(e, other, other, "fixed32", "fixed64", "group")]
}

// field encodes a field of a message, which need not be set.
func (e oddEncoder) field(m protoreflect.Message, fd protoreflect.FieldDescriptor) (b []byte) {
	if e.odd() {
		b = e.unknown(fd)
	}
	oneof := fd.ContainingOneof()
	switch {
	case fd.IsList():
		for i := range m.Get(fd).List().Len() {
			b = append(b, e.value(fd, m.Get(fd).List().Get(i))...)
		}
		return b
	case oneof != nil && m.Has(fd) && e.odd():
		// The last field of a oneof counts.
		if other := oneof.Fields().Get(e.IntN(oneof.Fields().Len())); other != fd {
			first := m.NewField(other)
			if other.Message() != nil {
				e.fill(first.Message(), 6)
			}
			b = append(b, e.value(other, first)...)
		}
	case !fd.HasPresence() && e.odd():
		// The last value counts, also if it is the default.
		return harness.Join(b, e.value(fd, e.scalar(fd)), e.value(fd, m.Get(fd)))
	}
	if m.Has(fd) || !fd.HasPresence() && (e.odd() || e.odd()) {
		b = append(b, e.value(fd, m.Get(fd))...)
	}
	return b
}

// fields encodes a message field by field.
func (e oddEncoder) fields(m protoreflect.Message) (parts [][]byte) {
	var fields []protoreflect.FieldDescriptor
	for i := range m.Descriptor().Fields().Len() {
		fields = append(fields, m.Descriptor().Fields().Get(i))
	}
	slices.SortFunc(fields, func(a, b protoreflect.FieldDescriptor) int { return cmp.Compare(a.Number(), b.Number()) })
	for _, fd := range fields {
		parts = append(parts, e.field(m, fd))
	}
	if e.odd() {
		parts = append(parts, e.unknown(nil))
	}
	if e.odd() {
		e.Shuffle(len(parts), func(i, j int) { parts[i], parts[j] = parts[j], parts[i] })
	}
	return parts
}

func (e oddEncoder) encode(m protoreflect.Message) []byte { return harness.Join(e.fields(m)...) }
