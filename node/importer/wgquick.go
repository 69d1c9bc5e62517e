package importer

func (b *builder) readWGQuick(path string) error {
	data, err := b.readFile(path)
	if err != nil {
		return err
	}
	b.Server.Kind = "wg-quick"
	return b.addConf(b.path, string(data))
}
