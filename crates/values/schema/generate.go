// Generate prints kubernetes.txt from the Go types that Kubernetes publishes:
//
//	go run generate.go v0.34.3 > kubernetes.txt
//
// The types have the numbers of protobuf and the names of JSON together, which the .proto files lack.
package main

import (
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"log"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// named is a type, and the packages that its file imports.
type named struct {
	pkg     string
	expr    ast.Expr
	imports map[string]string
}

var (
	types = map[string]named{}
	// groups has the API group of each package.
	groups = map[string]string{}
	// special types have a JSON form of their own, which the decoder knows.
	special = map[string]string{
		"meta/v1.Time": "time", "meta/v1.MicroTime": "microtime", "meta/v1.Duration": "duration", "meta/v1.FieldsV1": "json",
		"pkg/runtime.RawExtension": "json", "api/resource.Quantity": "quantity", "util/intstr.IntOrString": "intorstring",
		"pkg/types.UID": "string", "pkg/types.NodeName": "string",
	}
	scalars  = map[string]string{"string": "string", "bool": "bool", "int32": "int", "int64": "int", "float64": "double"}
	messages = map[string][]string{}
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// short is the last two parts of a path.
func short(path string) string { return filepath.Base(filepath.Dir(path)) + "/" + filepath.Base(path) }

func read(module, pattern string) {
	var found struct{ Dir string }
	must(0, json.Unmarshal(must(exec.Command("go", "mod", "download", "-json", module+"@"+os.Args[1]).Output()), &found))
	for _, path := range must(filepath.Glob(filepath.Join(found.Dir, pattern))) {
		if strings.HasSuffix(path, "_test.go") || strings.Contains(filepath.Base(path), "generated") {
			continue
		}
		text, pkg, imports := must(os.ReadFile(path)), short(filepath.Dir(path)), map[string]string{}
		if group := regexp.MustCompile(`GroupName = "(.*)"`).FindSubmatch(text); group != nil && module == "k8s.io/api" {
			groups[pkg] = string(group[1])
		}
		ast.Inspect(must(parser.ParseFile(token.NewFileSet(), path, text, 0)), func(node ast.Node) bool {
			switch spec := node.(type) {
			case *ast.ImportSpec:
				imported := strings.Trim(spec.Path.Value, `"`)
				name := filepath.Base(imported)
				if spec.Name != nil {
					name = spec.Name.Name
				}
				imports[name] = short(imported)
			case *ast.TypeSpec:
				types[pkg+"."+spec.Name.Name] = named{pkg, spec.Type, imports}
			}
			return true
		})
	}
}

// typeOf spells a type, and describes the messages in it.
func typeOf(in named, expr ast.Expr) string {
	var name string
	switch e := expr.(type) {
	case *ast.StarExpr:
		return typeOf(in, e.X)
	case *ast.ArrayType:
		if fmt.Sprint(e.Elt) == "byte" {
			return "bytes"
		}
		return "[]" + typeOf(in, e.Elt)
	case *ast.MapType:
		// A list as the value of a map is a message of its own.
		return "{}" + strings.Replace(typeOf(in, e.Value), "[]string", "strings", 1)
	case *ast.SelectorExpr:
		name = in.imports[fmt.Sprint(e.X)] + "." + e.Sel.Name
	case *ast.Ident:
		if scalars[e.Name] != "" {
			return scalars[e.Name]
		}
		name = in.pkg + "." + e.Name
	}
	found, isKnown := types[name]
	if special[name] != "" {
		return special[name]
	} else if !isKnown {
		log.Fatalf("unknown type %v in %s", expr, in.pkg)
	}
	if fields, isStruct := found.expr.(*ast.StructType); isStruct {
		describe(name, found, fields)
		return name
	}
	return typeOf(found, found.expr)
}

func describe(name string, in named, message *ast.StructType) {
	if messages[name] != nil {
		return
	}
	messages[name] = []string{}
	for _, field := range message.Fields.List {
		if field.Tag == nil {
			continue
		}
		tag := reflect.StructTag(strings.Trim(field.Tag.Value, "`"))
		proto, options := strings.Split(tag.Get("protobuf"), ","), strings.Split(tag.Get("json"), ",")
		if len(proto) < 2 {
			continue
		}
		_, isPointer := field.Type.(*ast.StarExpr)
		kind, absent := typeOf(in, field.Type), "null"
		switch isTime := strings.HasSuffix(kind, "time"); {
		case slices.Contains(options, "omitzero"), slices.Contains(options, "omitempty") && !isPointer && !isTime && !strings.Contains(strings.TrimLeft(kind, "[]{}"), "."):
			absent = "omitzero"
		case slices.Contains(options, "omitempty"):
			absent = "omit"
		}
		if options[0] == "" {
			options[0] = "-"
		}
		messages[name] = append(messages[name], fmt.Sprintln("", proto[1], options[0], kind, absent))
	}
}

func main() {
	read("k8s.io/api", "*/*/*.go")
	read("k8s.io/apimachinery", "pkg/apis/meta/v1/*.go")
	kinds := map[string]string{}
	for name, t := range types {
		fields, isStruct := t.expr.(*ast.StructType)
		isObject := func(field *ast.Field) bool { return strings.Contains(fmt.Sprint(field.Type), "ObjectMeta") }
		if group, isAPI := groups[t.pkg]; isAPI && isStruct && slices.ContainsFunc(fields.Fields.List, isObject) {
			describe(name, t, fields)
			kinds[name] = " " + strings.TrimPrefix(group+"/"+filepath.Base(t.pkg), "/")
		}
	}
	fmt.Printf("# Made by generate.go from k8s.io/api and k8s.io/apimachinery %s. Copyright The Kubernetes Authors, Apache-2.0.\n", os.Args[1])
	fmt.Println("# A message: its name, and the apiVersion of a kind. A field: number, name (- is inline), type, what JSON leaves out.")
	for _, name := range slices.Sorted(maps.Keys(messages)) {
		fmt.Print(name, kinds[name], "\n", strings.Join(messages[name], ""))
	}
}
